# What goes where on an instance, and which scripts run when. `sixfold deploy` and the pipeline both read it.
version: 0.0
os: linux

files:
  - source: server.py
    destination: /srv/web-service
  - source: REVISION
    destination: /srv/web-service

file_exists_behavior: OVERWRITE

permissions:
  - object: /srv/web-service
    pattern: "*.py"
    mode: "0644"
    type: [file]

hooks:
  ApplicationStop:
    - location: scripts/stop.sh
      timeout: 30
  ApplicationStart:
    - location: scripts/start.sh
      timeout: 30
  ValidateService:
    - location: scripts/validate.sh
      timeout: 30
