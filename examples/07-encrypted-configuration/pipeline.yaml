version: 1
stages:
  - name: build
    actions:
      - {name: build, category: Build, buildspec: buildspec.yml, network: true}
  - name: deploy
    actions:
      - {name: deploy, category: Deploy, application: greeter, group: web}
