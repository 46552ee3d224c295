version: 1
name: greeter

stages:
  - name: production
    actions:
      - name: release
        category: Deploy
        function: greeter.py
        canary: 30s
