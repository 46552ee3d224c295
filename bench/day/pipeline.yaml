# Each push builds and deploys the web service of example 05, and releases the shop's functions.
version: 1
name: shop

stages:
  - name: build
    actions:
      - name: storefront
        category: Build
        commands:
          - echo "$SIXFOLD_COMMIT" > storefront/REVISION
          - python3 storefront/check.py
        artifact:
          base_directory: storefront
          files: [appspec.yml, server.py, REVISION, "scripts/*"]

  - name: production
    actions:
      - {name: storefront, category: Deploy, application: storefront, group: production}
      - name: functions
        category: Deploy
        function: order_service/released.py
        application: shop
        inputs: [source]
        canary: 60s
        canary_partitions: 2
