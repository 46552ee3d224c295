# A repository whose pushes are deployed, as teams describe it for AWS.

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

data "aws_caller_identity" "me" {}

resource "aws_codecommit_repository" "shop" {
  repository_name = "shop"
  description     = "The shop"
}

resource "aws_cloudwatch_metric_alarm" "errors" {
  alarm_name          = "shop-errors"
  alarm_description   = "Too many responses are errors"
  namespace           = "AWS/ApplicationELB"
  metric_name         = "HTTPCode_Target_5XX_Count"
  dimensions          = { LoadBalancer = "app/shop" }
  statistic           = "Sum"
  comparison_operator = "GreaterThanThreshold"
  threshold           = 2.5
  period              = 60
  evaluation_periods  = 2
}

data "aws_iam_policy_document" "trust" {
  for_each = toset(["codedeploy", "codepipeline"])
  statement {
    actions = ["sts:AssumeRole"]
    principals {
      type        = "Service"
      identifiers = ["${each.key}.amazonaws.com"]
    }
  }
}

resource "aws_iam_role" "deployments" {
  name               = "shop-deployments"
  assume_role_policy = data.aws_iam_policy_document.trust["codedeploy"].json
}

resource "aws_iam_role_policy_attachment" "deployments" {
  role       = aws_iam_role.deployments.name
  policy_arn = "arn:aws:iam::aws:policy/service-role/AWSCodeDeployRole"
}

resource "aws_codedeploy_app" "shop" {
  name = "shop"
}

resource "aws_codedeploy_deployment_group" "production" {
  app_name              = aws_codedeploy_app.shop.name
  deployment_group_name = "production"
  service_role_arn      = aws_iam_role.deployments.arn
  autoscaling_groups    = ["shop"]

  ec2_tag_set {
    ec2_tag_filter {
      type  = "KEY_AND_VALUE"
      key   = "service"
      value = "shop"
    }
  }
  auto_rollback_configuration {
    enabled = true
    events  = ["DEPLOYMENT_FAILURE", "DEPLOYMENT_STOP_ON_ALARM"]
  }
  alarm_configuration {
    enabled = true
    alarms  = [aws_cloudwatch_metric_alarm.errors.alarm_name]
  }
}

resource "aws_iam_role" "pipeline" {
  name               = "shop-pipeline"
  assume_role_policy = data.aws_iam_policy_document.trust["codepipeline"].json
}

data "aws_iam_policy_document" "pipeline" {
  statement {
    actions   = ["codecommit:GetBranch", "codecommit:GetCommit", "codecommit:UploadArchive", "codecommit:GetUploadArchiveStatus"]
    resources = [aws_codecommit_repository.shop.arn]
  }
  statement {
    actions   = ["codedeploy:CreateDeployment", "codedeploy:GetDeployment"]
    resources = [aws_codedeploy_deployment_group.production.arn]
  }
  statement {
    actions   = ["codedeploy:RegisterApplicationRevision", "codedeploy:GetApplicationRevision"]
    resources = [aws_codedeploy_app.shop.arn]
  }
  statement {
    actions   = ["codedeploy:GetDeploymentConfig"]
    resources = ["arn:aws:codedeploy:us-east-1:${data.aws_caller_identity.me.account_id}:deploymentconfig:*"]
  }
  statement {
    actions   = ["s3:GetObject", "s3:PutObject"]
    resources = ["arn:aws:s3:::shop-artifacts/*"]
  }
}

resource "aws_iam_role_policy" "pipeline" {
  role   = aws_iam_role.pipeline.id
  policy = data.aws_iam_policy_document.pipeline.json
}

resource "aws_codepipeline" "release" {
  name       = "release"
  role_arn   = aws_iam_role.pipeline.arn
  depends_on = [aws_iam_role_policy.pipeline]

  artifact_store {
    type     = "S3"
    location = "shop-artifacts"
  }
  stage {
    name = "Source"
    action {
      name             = "Source"
      category         = "Source"
      owner            = "AWS"
      provider         = "CodeCommit"
      version          = "1"
      output_artifacts = ["code"]
      configuration    = { RepositoryName = aws_codecommit_repository.shop.repository_name, BranchName = "main" }
    }
  }
  stage {
    name = "Deploy"
    action {
      name            = "Deploy"
      category        = "Deploy"
      owner           = "AWS"
      provider        = "CodeDeploy"
      version         = "1"
      input_artifacts = ["code"]
      configuration = {
        ApplicationName     = aws_codedeploy_app.shop.name
        DeploymentGroupName = aws_codedeploy_deployment_group.production.deployment_group_name
      }
    }
  }
}

output "clone_url" {
  value = aws_codecommit_repository.shop.clone_url_http
}
