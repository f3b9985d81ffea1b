# The volume of the backup job. It has its own file, so that `kubectl delete -f kubernetes.yaml`
# keeps the backups. Choose a storage class that does not fail together with the keepers' volumes.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: backups}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 50Gi}}
