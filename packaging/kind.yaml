# The cluster of `make kind`. Each of a service's three replicas gets a worker of its own.
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes:
  - role: control-plane
    # The default image of kind 0.30.0.
    image: &image kindest/node:v1.34.0@sha256:7416a61b42b1662ca6ca89f02028ac133a309a2a30ba309614e8ec94d976dc5a
  - {role: worker, image: *image}
  - {role: worker, image: *image}
  - {role: worker, image: *image}
