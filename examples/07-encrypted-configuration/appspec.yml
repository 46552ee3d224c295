version: 0.0
os: linux
files:
  - {source: app, destination: /srv/greeter}
  - {source: secrets.yaml, destination: /srv/greeter}
  - {source: greeter.service, destination: /etc/systemd/system}
hooks:
  BeforeInstall:
    - location: scripts/create_user.sh
  ApplicationStart:
    - location: scripts/start.sh
  ValidateService:
    - {location: scripts/validate.sh, timeout: 120}
