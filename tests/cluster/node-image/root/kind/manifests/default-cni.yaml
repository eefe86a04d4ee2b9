# kind creates the objects of this file, and needs at least one.
apiVersion: v1
kind: ConfigMap
metadata:
  name: pod-network
  namespace: kube-system
data:
  note: Each node sets up its pod network when it boots.
