# A function behind an alias that reads a topic, as teams describe it for AWS.

terraform {
  required_providers {
    aws = {
      source = "registry.terraform.io/hashicorp/aws"
    }
  }
}

provider "aws" {
  region = "us-east-1"
  default_tags {
    tags = { team = "shop" }
  }
}

variable "runtime" {}
variable "architecture" {}
variable "servers" {}
variable "canary_weight" { default = 0 }

resource "aws_iam_role" "orders" {
  name = "orders"
  assume_role_policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Principal = { Service = "lambda.amazonaws.com" } }]
  })
}

resource "aws_lambda_function" "orders" {
  function_name                  = "orders"
  role                           = aws_iam_role.orders.arn
  runtime                        = var.runtime
  architectures                  = [var.architecture]
  handler                        = "orders.handler"
  filename                       = "orders.zip"
  source_code_hash               = filebase64sha256("orders.zip")
  publish                        = true
  timeout                        = 30
  reserved_concurrent_executions = 4
  environment {
    variables = { COLOR = var.canary_weight > 0 ? "green" : "blue" }
  }
}

resource "aws_lambda_alias" "live" {
  name             = "live"
  function_name    = aws_lambda_function.orders.function_name
  function_version = "1"
  dynamic "routing_config" {
    for_each = var.canary_weight > 0 ? [1] : []
    content {
      additional_version_weights = { (aws_lambda_function.orders.version) = var.canary_weight }
    }
  }
}

resource "aws_lambda_event_source_mapping" "orders" {
  function_name           = aws_lambda_alias.live.arn
  topics                  = ["orders"]
  starting_position       = "TRIM_HORIZON"
  batch_size              = var.canary_weight > 0 ? 5 : 10
  function_response_types = ["ReportBatchItemFailures"]
  tags                    = { weight = var.canary_weight }
  self_managed_event_source {
    endpoints = { KAFKA_BOOTSTRAP_SERVERS = var.servers }
  }
}
