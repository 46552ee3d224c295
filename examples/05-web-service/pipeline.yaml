# Each push checks the web service, builds it and deploys it.
version: 1
on:
  branches: ["**"]

stages:
  - name: build
    actions:
      - name: web-service
        category: Build
        timeout_s: 120
        commands:
          - echo "$SIXFOLD_COMMIT" > REVISION
          - python3 check.py
        artifact:
          files: [appspec.yml, server.py, REVISION, "scripts/*"]

  - name: deploy
    actions:
      - name: production
        category: Deploy
        application: web-service
        group: production
