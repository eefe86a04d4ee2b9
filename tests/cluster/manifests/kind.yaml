# The test cluster on kind, with the settings of control-init.sh and lib/node.sh. kind runs in the cluster's state
# directory, and takes the node image from packaging/kind.yaml.
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes:
- role: control-plane
  extraMounts:
  - {hostPath: manifests, containerPath: /etc/lockstep, readOnly: true}
  - {hostPath: audit, containerPath: /var/log/lockstep}
- role: worker
- role: worker
- role: worker
kubeadmConfigPatches:
- |
  kind: ClusterConfiguration
  apiServer:
    extraArgs:
      default-not-ready-toleration-seconds: "5"
      default-unreachable-toleration-seconds: "5"
      audit-policy-file: /etc/lockstep/audit-policy.yaml
      audit-log-path: /var/log/lockstep/audit.log
      audit-log-maxsize: "2048"
    extraVolumes:
    - {name: policy, hostPath: /etc/lockstep, mountPath: /etc/lockstep, readOnly: true, pathType: Directory}
    - {name: audit, hostPath: /var/log/lockstep, mountPath: /var/log/lockstep, pathType: Directory}
  controllerManager:
    extraArgs:
      node-monitor-period: 1s
      node-monitor-grace-period: 6s
- |
  kind: KubeletConfiguration
  nodeLeaseDurationSeconds: 4
  nodeStatusUpdateFrequency: 1s
