# Three keepers, and an hourly backup of the log `shop`. See kubernetes.md.
# Change the two images, the name of the log, and the sizes.
apiVersion: v1
kind: ConfigMap
metadata: {name: keeper}
data:
  # A pod reads the list when it starts. A shorter list in the StatefulSet would begin a rollout
  # with the last keeper, which refuses a list without itself, so that rollout would never end.
  hosts: keeper-0.keeper,keeper-1.keeper,keeper-2.keeper
---
apiVersion: v1
kind: Service
metadata: {name: keeper}
spec:
  clusterIP: None
  # The keepers must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app: keeper}
  ports:
    - {name: tcp-9379, port: 9379}
    - {name: tcp-9380, port: 9380}
    - {name: tcp-9381, port: 9381}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: keeper}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: keeper}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: keeper}
spec:
  serviceName: keeper
  replicas: 3
  # One keeper alone never becomes ready.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: keeper}}
  template:
    metadata: {labels: {app: keeper}}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        # Otherwise each start would open the private files to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: keeper}}
      containers:
        - name: keeper
          image: registry.example.com/dengine-sm:VERSION
          args: [peers, member, $LOG]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: HOSTS
              valueFrom: {configMapKeyRef: {name: keeper, key: hosts}}
            - name: LOG
              value: peers://$(HOSTS)/shop?secret_file=/etc/peers/secret&data=/data&me=$(POD).keeper&bind=0.0.0.0
          # Do not use it as a liveness probe: it also fails while a sound keeper waits for others.
          readinessProbe:
            exec: {command: [dengine-sm, peers, status, $LOG, --me]}
            periodSeconds: 20
            timeoutSeconds: 15
          resources: {requests: {cpu: 250m, memory: 2Gi}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /etc/peers, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: secret, secret: {secretName: keeper, defaultMode: 0440}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 5Gi}}
---
# It needs the claim of kubernetes-backups.yaml.
apiVersion: batch/v1
kind: CronJob
metadata: {name: backup}
spec:
  schedule: "0 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A job that hangs would block all later ones.
      activeDeadlineSeconds: 3000
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            # For a custom state machine, use its image, and add --backend NAME and any --option K=V.
            - name: backup
              image: registry.example.com/dengine-sm:VERSION
              command:
                - sh
                - -ec
                - |
                  file=/backups/shop-$(date -u +%Y%m%dT%H%M%SZ).tar
                  if [ -e "$file" ]; then echo "$file exists" >&2; exit 1; fi
                  exec dengine-sm backup "$file" --target "$LOG"
              env:
                - name: HOSTS
                  valueFrom: {configMapKeyRef: {name: keeper, key: hosts}}
                - name: LOG
                  value: peers://$(HOSTS)/shop?secret_file=/etc/peers/secret
              resources: {requests: {cpu: 250m, memory: 1Gi}}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: secret, mountPath: /etc/peers, readOnly: true}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: backups}}
            - {name: secret, secret: {secretName: keeper, defaultMode: 0440}}
            - {name: tmp, emptyDir: {}}
