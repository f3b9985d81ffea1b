# An idle pod in which to list, copy and seed the backups of kubernetes.yaml. Change the image and
# the name of the log. Delete the pod afterwards, because it holds the volume of the backup job.
#
# To salvage a survivor, stop the applications and the backup job, and scale the keepers to 0. Mount
# its claim data-keeper-N at /data here, run this in the pod's shell, and then delete the pod:
#   dengine-sm peers salvage "$LOG&data=/data" /backups/salvaged-shop.tar
apiVersion: v1
kind: Pod
metadata: {name: restore}
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: restore
      image: registry.example.com/dengine-sm:VERSION
      command: [sleep, infinity]
      env:
        - name: HOSTS
          valueFrom: {configMapKeyRef: {name: keeper, key: hosts}}
        - name: LOG
          value: peers://$(HOSTS)/shop?secret_file=/etc/peers/secret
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
