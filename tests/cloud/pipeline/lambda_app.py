"""A function for CodePipeline, as written for AWS Lambda."""

import io
import zipfile

import boto3

from sixfold.aws_lambda import lambda_function


def handler(event, context):  # type: ignore[no-untyped-def]
    """Raises an error if its parameter is `crash`. Otherwise it reports the text of the file that the parameter names."""
    job = event["CodePipeline.job"]
    data = job["data"]
    file_name = data["actionConfiguration"]["configuration"]["UserParameters"]
    keys = data["artifactCredentials"]
    if file_name == "crash":
        raise ValueError("as requested")
    variables = {}
    for artifact in data["inputArtifacts"]:
        s3 = boto3.Session(keys["accessKeyId"], keys["secretAccessKey"], keys["sessionToken"]).client("s3")
        location = artifact["location"]["s3Location"]
        body = s3.get_object(Bucket=location["bucketName"], Key=location["objectKey"])["Body"].read()
        variables["Text"] = zipfile.ZipFile(io.BytesIO(body)).read(file_name).decode()
    boto3.client("codepipeline").put_job_success_result(jobId=job["id"], outputVariables=variables)


reader = lambda_function(handler, name="reader")
