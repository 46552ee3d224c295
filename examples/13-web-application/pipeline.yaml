# Each push to the default branch is built once, and then deployed to the group `shop`.
version: 1
stages:
  - name: build
    actions:
      - name: build
        category: Build
        network: true
        cache: [~/.cache/pip]
        commands:
          - python3 -m venv /tmp/tools
          - /tmp/tools/bin/pip install --quiet --no-compile --target .packages -r requirements.txt -r deploy/requirements.txt
          - export PYTHONPATH="$PWD/.packages"
          # Add your tests and other steps of the build here.
        artifact:
          files: ["**/*"]
  - name: deploy
    actions:
      - {name: deploy, category: Deploy, application: shop, group: shop}
