# Sixfold in three zones: in each a gateway with functions, and two storage nodes. Zone a is the home zone.
# It needs Kubernetes 1.31, a Kafka cluster, your own image, and the Secret sixfold-zones: see docs/operations/install.md.
# One list, because YAML's aliases do not reach into another document.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: sixfold}
    data:
      SIXFOLD_BUS: kafka://kafka-a:9092,kafka-b:9092,kafka-c:9092
      # Below the root of the disk, which belongs to root.
      SIXFOLD_DATA_DIR: /data/sixfold

  # Any zone that is ready: events, keys and sessions.
  - apiVersion: v1
    kind: Service
    metadata: {name: sixfold}
    spec:
      selector: {app.kubernetes.io/name: sixfold, app.kubernetes.io/component: functions}
      ports: [{name: https, port: 6480}]

  # The home zone: everything.
  - apiVersion: v1
    kind: Service
    metadata: {name: sixfold-home}
    spec:
      selector: {app.kubernetes.io/name: sixfold, app.kubernetes.io/component: functions, sixfold.zone: a}
      ports: [{name: https, port: 6480}]

  # A name for each zone, and one with the addresses of all, for databases.
  - apiVersion: v1
    kind: Service
    metadata: {name: sixfold-zones}
    spec:
      clusterIP: None
      publishNotReadyAddresses: true
      selector: {app.kubernetes.io/name: sixfold, app.kubernetes.io/component: functions}

  # Four of the six copies must stay. With five, a machine can still fail while another one is drained.
  - apiVersion: policy/v1
    kind: PodDisruptionBudget
    metadata: {name: sixfold-storage}
    spec:
      minAvailable: 5
      selector:
        matchLabels: {app.kubernetes.io/name: sixfold, app.kubernetes.io/component: storage}

  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: sixfold-functions-a}
    spec:
      serviceName: sixfold-zones
      selector:
        matchLabels: &functions-a {app.kubernetes.io/name: sixfold, app.kubernetes.io/component: functions, sixfold.zone: a}
      volumeClaimTemplates: &disk
        - metadata: {name: data}
          spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}
      template:
        metadata: {labels: *functions-a}
        spec:
          nodeSelector: {sixfold.zone: a}
          automountServiceAccountToken: false
          enableServiceLinks: false
          terminationGracePeriodSeconds: 90
          securityContext: &pod
            runAsNonRoot: true
            runAsUser: 1000
            runAsGroup: 1000
            fsGroup: 1000
            # Otherwise each start would let the group read the root key, which Sixfold rejects.
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          volumes: &secret [{name: zones, secret: {secretName: sixfold-zones, defaultMode: 288}}] # 0440
          initContainers:
            # Kubernetes would create the directories that builds share as root's.
            - name: directories
              image: &image sixfold:local
              envFrom: &settings [{configMapRef: {name: sixfold}}]
              securityContext: &container {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
              command: [install, -d, -m, "700", /data/sixfold, /data/sixfold/git, /data/sixfold/artifacts, /data/sixfold/pipeline]
              resources: &small {requests: {cpu: 100m, memory: 128Mi}, limits: {cpu: "2", memory: 2Gi}}
              volumeMounts: [{name: data, mountPath: /data}]
          containers:
            - name: functions
              image: *image
              envFrom: *settings
              securityContext: *container
              args: [up, --without, volume.storage, --without, pipeline.build, --host, 0.0.0.0]
              env:
                - {name: SIXFOLD_ZONE, value: a}
                - {name: SIXFOLD_GATEWAY_NAMES, value: "sixfold-functions-a-0.sixfold-zones,sixfold-zones,sixfold,sixfold-home"}
                - {name: SIXFOLD_ZONE_SECRET_FILE, value: /zones/secret}
              # Databases and released functions run in this container, and count toward its limits.
              resources: &memory {requests: {cpu: 500m, memory: 512Mi}, limits: {cpu: "4", memory: 8Gi}}
              volumeMounts: &mounts [{name: data, mountPath: /data}, {name: zones, mountPath: /zones, readOnly: true}]
              readinessProbe: &ready {exec: {command: [test, -e, /data/sixfold/run/gateway.ready]}}
            # Builds run commands that people push. They see no secret of Sixfold, and cannot write to a repository.
            - name: builds
              image: *image
              envFrom: *settings
              securityContext: *container
              args: [run, pipeline.build, pipeline.build.pull-request]
              env: [{name: SIXFOLD_DATA_DIR, value: /data}]
              resources: *memory
              volumeMounts:
                - {name: data, subPath: sixfold/git, mountPath: /data/git, readOnly: true}
                - {name: data, subPath: sixfold/artifacts, mountPath: /data/artifacts}
                - {name: data, subPath: sixfold/pipeline, mountPath: /data/pipeline}

  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: sixfold-functions-b}
    spec:
      serviceName: sixfold-zones
      selector:
        matchLabels: &functions-b {app.kubernetes.io/name: sixfold, app.kubernetes.io/component: functions, sixfold.zone: b}
      volumeClaimTemplates: *disk
      template:
        metadata: {labels: *functions-b}
        spec:
          nodeSelector: {sixfold.zone: b}
          automountServiceAccountToken: false
          enableServiceLinks: false
          terminationGracePeriodSeconds: 90
          securityContext: *pod
          volumes: *secret
          containers:
            - name: functions
              image: *image
              envFrom: *settings
              securityContext: *container
              args: [up, --without, volume.storage, --host, 0.0.0.0]
              env:
                - {name: SIXFOLD_ZONE, value: b}
                - {name: SIXFOLD_GATEWAY_NAMES, value: "sixfold-functions-b-0.sixfold-zones,sixfold-zones,sixfold,sixfold-home"}
                - {name: SIXFOLD_ZONE_SECRET_FILE, value: /zones/secret}
                - {name: SIXFOLD_HOME_URL, value: "https://sixfold-home:6480"}
              resources: *memory
              volumeMounts: *mounts
              readinessProbe: *ready

  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: sixfold-functions-c}
    spec:
      serviceName: sixfold-zones
      selector:
        matchLabels: &functions-c {app.kubernetes.io/name: sixfold, app.kubernetes.io/component: functions, sixfold.zone: c}
      volumeClaimTemplates: *disk
      template:
        metadata: {labels: *functions-c}
        spec:
          nodeSelector: {sixfold.zone: c}
          automountServiceAccountToken: false
          enableServiceLinks: false
          terminationGracePeriodSeconds: 90
          securityContext: *pod
          volumes: *secret
          containers:
            - name: functions
              image: *image
              envFrom: *settings
              securityContext: *container
              args: [up, --without, volume.storage, --host, 0.0.0.0]
              env:
                - {name: SIXFOLD_ZONE, value: c}
                - {name: SIXFOLD_GATEWAY_NAMES, value: "sixfold-functions-c-0.sixfold-zones,sixfold-zones,sixfold,sixfold-home"}
                - {name: SIXFOLD_ZONE_SECRET_FILE, value: /zones/secret}
                - {name: SIXFOLD_HOME_URL, value: "https://sixfold-home:6480"}
              resources: *memory
              volumeMounts: *mounts
              readinessProbe: *ready

  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: sixfold-storage-a}
    spec:
      serviceName: sixfold
      replicas: 2
      ordinals: {start: 1}
      podManagementPolicy: Parallel
      selector:
        matchLabels: &storage-a {app.kubernetes.io/name: sixfold, app.kubernetes.io/component: storage, sixfold.zone: a}
      volumeClaimTemplates: *disk
      template:
        metadata: {labels: *storage-a}
        spec:
          nodeSelector: {sixfold.zone: a}
          automountServiceAccountToken: false
          enableServiceLinks: false
          terminationGracePeriodSeconds: 90
          securityContext: *pod
          topologySpreadConstraints: &spread
            - maxSkew: 1
              topologyKey: kubernetes.io/hostname
              whenUnsatisfiable: ScheduleAnyway
              labelSelector: {matchLabels: {app.kubernetes.io/name: sixfold, app.kubernetes.io/component: storage}}
          containers:
            - name: storage
              image: *image
              envFrom: *settings
              securityContext: *container
              args: &storage [run, volume.storage, --node, "$(SIXFOLD_ZONE)$(NUMBER)"]
              env:
                - {name: SIXFOLD_ZONE, value: a}
                - &number {name: NUMBER, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
              resources: *small
              volumeMounts: [{name: data, mountPath: /data}]
              readinessProbe: &serves {exec: {command: [sh, -c, "test -e /data/sixfold/run/volume.storage.*.ready"]}}

  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: sixfold-storage-b}
    spec:
      serviceName: sixfold
      replicas: 2
      ordinals: {start: 1}
      podManagementPolicy: Parallel
      selector:
        matchLabels: &storage-b {app.kubernetes.io/name: sixfold, app.kubernetes.io/component: storage, sixfold.zone: b}
      volumeClaimTemplates: *disk
      template:
        metadata: {labels: *storage-b}
        spec:
          nodeSelector: {sixfold.zone: b}
          automountServiceAccountToken: false
          enableServiceLinks: false
          terminationGracePeriodSeconds: 90
          securityContext: *pod
          topologySpreadConstraints: *spread
          containers:
            - name: storage
              image: *image
              envFrom: *settings
              securityContext: *container
              args: *storage
              env:
                - {name: SIXFOLD_ZONE, value: b}
                - *number
              resources: *small
              volumeMounts: [{name: data, mountPath: /data}]
              readinessProbe: *serves

  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: sixfold-storage-c}
    spec:
      serviceName: sixfold
      replicas: 2
      ordinals: {start: 1}
      podManagementPolicy: Parallel
      selector:
        matchLabels: &storage-c {app.kubernetes.io/name: sixfold, app.kubernetes.io/component: storage, sixfold.zone: c}
      volumeClaimTemplates: *disk
      template:
        metadata: {labels: *storage-c}
        spec:
          nodeSelector: {sixfold.zone: c}
          automountServiceAccountToken: false
          enableServiceLinks: false
          terminationGracePeriodSeconds: 90
          securityContext: *pod
          topologySpreadConstraints: *spread
          containers:
            - name: storage
              image: *image
              envFrom: *settings
              securityContext: *container
              args: *storage
              env:
                - {name: SIXFOLD_ZONE, value: c}
                - *number
              resources: *small
              volumeMounts: [{name: data, mountPath: /data}]
              readinessProbe: *serves
