# What an instance does with a revision: it stops the old server, installs all files, migrates, and starts the new one.
version: 0.0
os: linux
files:
  - {source: /, destination: /srv/app}
file_exists_behavior: OVERWRITE
hooks:
  ApplicationStop:
    - {location: deploy/stop.sh, timeout: 60}
  AfterInstall:
    - {location: deploy/migrate.sh, timeout: 600}
  ApplicationStart:
    - {location: deploy/start.sh, timeout: 60}
  ValidateService:
    - {location: deploy/validate.sh, timeout: 120}
