# Written by: sixfold --app app.py --bus kafka://kafka.kafka.svc:9092 generate keda shop
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: shop
spec:
  scaleTargetRef:
    name: shop
  minReplicaCount: 1
  maxReplicaCount: 6
  triggers:
  - type: kafka
    metadata:
      bootstrapServers: kafka.kafka.svc:9092
      consumerGroup: shop.accept
      topic: shop.placed
      offsetResetPolicy: earliest
      lagThreshold: '1000'
  - type: kafka
    metadata:
      bootstrapServers: kafka.kafka.svc:9092
      consumerGroup: shop.ship
      topic: shop.accepted
      offsetResetPolicy: earliest
      lagThreshold: '1000'
