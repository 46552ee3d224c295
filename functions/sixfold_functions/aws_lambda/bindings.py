"""The method and the path of each operation of Lambda's API that Sixfold serves.

They repeat botocore's model, so that a gateway need not load it before the first call. A test compares both.
"""

from __future__ import annotations

from sixfold_functions.shared.aws.rest import Binding

BINDINGS = {
    "CreateAlias": Binding("POST", "/2015-03-31/functions/{FunctionName}/aliases"),
    "CreateEventSourceMapping": Binding("POST", "/2015-03-31/event-source-mappings"),
    "CreateFunction": Binding("POST", "/2015-03-31/functions"),
    "DeleteAlias": Binding("DELETE", "/2015-03-31/functions/{FunctionName}/aliases/{Name}"),
    "DeleteEventSourceMapping": Binding("DELETE", "/2015-03-31/event-source-mappings/{UUID}"),
    "DeleteFunction": Binding("DELETE", "/2015-03-31/functions/{FunctionName}"),
    "DeleteFunctionConcurrency": Binding("DELETE", "/2017-10-31/functions/{FunctionName}/concurrency"),
    "GetAlias": Binding("GET", "/2015-03-31/functions/{FunctionName}/aliases/{Name}"),
    "GetEventSourceMapping": Binding("GET", "/2015-03-31/event-source-mappings/{UUID}"),
    "GetFunction": Binding("GET", "/2015-03-31/functions/{FunctionName}"),
    "GetFunctionCodeSigningConfig": Binding("GET", "/2020-06-30/functions/{FunctionName}/code-signing-config"),
    "GetFunctionConcurrency": Binding("GET", "/2019-09-30/functions/{FunctionName}/concurrency"),
    "GetFunctionConfiguration": Binding("GET", "/2015-03-31/functions/{FunctionName}/configuration"),
    "Invoke": Binding("POST", "/2015-03-31/functions/{FunctionName}/invocations"),
    "ListAliases": Binding("GET", "/2015-03-31/functions/{FunctionName}/aliases"),
    "ListEventSourceMappings": Binding("GET", "/2015-03-31/event-source-mappings"),
    "ListFunctions": Binding("GET", "/2015-03-31/functions"),
    "ListTags": Binding("GET", "/2017-03-31/tags/{Resource}"),
    "ListVersionsByFunction": Binding("GET", "/2015-03-31/functions/{FunctionName}/versions"),
    "PublishVersion": Binding("POST", "/2015-03-31/functions/{FunctionName}/versions"),
    "PutFunctionConcurrency": Binding("PUT", "/2017-10-31/functions/{FunctionName}/concurrency"),
    "TagResource": Binding("POST", "/2017-03-31/tags/{Resource}"),
    "UntagResource": Binding("DELETE", "/2017-03-31/tags/{Resource}"),
    "UpdateAlias": Binding("PUT", "/2015-03-31/functions/{FunctionName}/aliases/{Name}"),
    "UpdateEventSourceMapping": Binding("PUT", "/2015-03-31/event-source-mappings/{UUID}"),
    "UpdateFunctionCode": Binding("PUT", "/2015-03-31/functions/{FunctionName}/code"),
    "UpdateFunctionConfiguration": Binding("PUT", "/2015-03-31/functions/{FunctionName}/configuration"),
}
