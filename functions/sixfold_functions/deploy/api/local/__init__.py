"""Operations that CodeDeploy's API lacks. Only the commands of `sixfold deploy` call them."""
