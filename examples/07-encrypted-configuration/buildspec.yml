version: 0.2
phases:
  build:
    commands:
      - python3 -m venv /tmp/tools
      - /tmp/tools/bin/pip install --quiet --no-compile --target app/vendor --requirement requirements.txt
artifacts:
  files: ["app/**/*", "scripts/*", appspec.yml, greeter.service, secrets.yaml]
