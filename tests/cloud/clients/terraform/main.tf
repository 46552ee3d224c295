# Keys, and the people, groups and roles that use them, as teams describe them for AWS.

terraform {
  required_providers {
    aws = {
      source = "registry.terraform.io/hashicorp/aws"
    }
  }
}

variable "text" {
  default = "orders"
}

data "aws_caller_identity" "me" {}

resource "aws_kms_key" "orders" {
  description             = var.text
  deletion_window_in_days = 7
  tags                    = { text = var.text }
  policy                  = data.aws_iam_policy_document.key.json
}

resource "aws_kms_alias" "orders" {
  name          = "alias/orders"
  target_key_id = aws_kms_key.orders.key_id
}

resource "aws_kms_key" "releases" {
  key_usage                = "SIGN_VERIFY"
  customer_master_key_spec = "ECC_NIST_P256"
  deletion_window_in_days  = 7
}

resource "aws_kms_grant" "app" {
  key_id            = aws_kms_key.orders.key_id
  grantee_principal = aws_iam_role.app.arn
  operations        = ["GenerateDataKey"]
  constraints {
    encryption_context_equals = { topic = "payments" }
  }
}

resource "aws_kms_ciphertext" "secret" {
  key_id    = aws_kms_key.orders.key_id
  plaintext = "hunter2"
}

data "aws_kms_secrets" "secret" {
  secret {
    name    = "password"
    payload = aws_kms_ciphertext.secret.ciphertext_blob
  }
}

data "aws_kms_public_key" "releases" {
  key_id = aws_kms_key.releases.arn
}

data "aws_iam_policy_document" "key" {
  statement {
    actions   = ["kms:*"]
    resources = ["*"]
    principals {
      type        = "AWS"
      identifiers = ["arn:aws:iam::${data.aws_caller_identity.me.account_id}:root"]
    }
  }
  statement {
    actions   = ["kms:Decrypt"]
    resources = ["*"]
    principals {
      type        = "AWS"
      identifiers = [aws_iam_role.app.arn]
    }
    condition {
      test     = "StringEquals"
      variable = "kms:EncryptionContext:topic"
      values   = ["payments"]
    }
  }
}

resource "aws_iam_policy" "keys" {
  name = "keys"
  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = ["kms:Describe*", "kms:List*"], Resource = "*", Sid = title(var.text) }]
  })
}

resource "aws_iam_role" "app" {
  name                 = "app"
  description          = var.text
  permissions_boundary = aws_iam_policy.keys.arn
  assume_role_policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Principal = { AWS = aws_iam_user.ci.arn } }]
  })
}

resource "aws_iam_role_policy_attachment" "app" {
  role       = aws_iam_role.app.name
  policy_arn = aws_iam_policy.keys.arn
}

resource "aws_iam_instance_profile" "app" {
  name = "app"
  role = aws_iam_role.app.name
}

resource "aws_iam_user" "ci" {
  name          = "ci"
  force_destroy = true
}

resource "aws_iam_access_key" "ci" {
  user = aws_iam_user.ci.name
}

resource "aws_iam_group" "tools" {
  name = "tools"
}

resource "aws_iam_group_policy" "tools" {
  name   = "keys"
  group  = aws_iam_group.tools.name
  policy = aws_iam_policy.keys.policy
}

resource "aws_iam_user_group_membership" "ci" {
  user   = aws_iam_user.ci.name
  groups = [aws_iam_group.tools.name]
}

resource "aws_iam_openid_connect_provider" "login" {
  url            = "https://login.example.com"
  client_id_list = ["sixfold"]
}

output "password" {
  value     = data.aws_kms_secrets.secret.plaintext["password"]
  sensitive = true
}

output "public_key" {
  value = data.aws_kms_public_key.releases.public_key_pem
}
