version: 1
name: greeter

stages:
  - name: production
    actions:
      - name: release
        category: Deploy
        function: greeter.py
        application: greeter
        canary: 30s
