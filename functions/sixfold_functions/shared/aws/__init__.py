"""What the AWS-compatible services share. See docs/internals/aws-apis.md."""
