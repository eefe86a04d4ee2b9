apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: local-path-provisioner
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects:
- {kind: ServiceAccount, name: local-path-provisioner-service-account, namespace: local-path-storage}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: local-path-provisioner
  namespace: local-path-storage
spec:
  selector:
    matchLabels: {app: local-path-provisioner}
  template:
    metadata:
      labels: {app: local-path-provisioner}
    spec:
      serviceAccountName: local-path-provisioner-service-account
      # The tests switch workers off.
      nodeSelector: {node-role.kubernetes.io/control-plane: ""}
      tolerations:
      - {key: node-role.kubernetes.io/control-plane, operator: Exists}
      containers:
      - name: provisioner
        image: localhost/components:1
        command: [local-path-provisioner, start, --config, /etc/config/config.json, --helper-image, localhost/busybox:1]
        env:
        - {name: CONFIG_MOUNT_PATH, value: /etc/config}
        volumeMounts:
        - {name: config, mountPath: /etc/config}
      volumes:
      - {name: config, configMap: {name: local-path-config}}
