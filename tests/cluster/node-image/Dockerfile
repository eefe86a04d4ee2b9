# A minimal node image for kind, for machines that cannot pull the official one. ../lib/node-image.sh builds it.
#
# kind expects systemd as PID 1, containerd, kubeadm and kubectl, the files in /kind, and the images that kubeadm starts.
# The image supports one control plane node, whose address must not change, up to 30 nodes, and only IPv4.

FROM localhost/debian:node AS trimmed
RUN rm -r /usr/bin/containerd* /usr/bin/ctr /usr/sbin/runc /usr/lib/cni /usr/lib/systemd /usr/share

# One image runs every component that kubeadm starts, and the storage provisioner. kube-proxy needs its iptables.
FROM scratch AS components
COPY --from=trimmed / /
COPY components/ /usr/local/bin/
ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin

# kubeadm's Corefile forwards other names to the node's resolver, which is on the node's loopback. The shell ignores the
# arguments that name that file.
FROM components AS dns
COPY Corefile /etc/
ENTRYPOINT ["sh", "-c", "exec coredns -conf /etc/Corefile"]

FROM localhost/debian:node
COPY bin/ /usr/bin/
COPY root/ /
# A node is privileged, so Debian's default units could change the host: its sysctls, consoles and binary formats.
RUN rm -r /usr/lib/systemd/system/*.wants /etc/systemd/system/*.wants /usr/lib/systemd/system-generators && \
  systemctl mask systemd-journald-audit.socket && systemctl enable containerd kubelet && \
  systemctl set-default multi-user.target && \
  : >/etc/machine-id && rmdir /opt && mkdir -p /var/opt && ln -s var/opt /opt
ENV container=docker
STOPSIGNAL SIGRTMIN+3
ENTRYPOINT ["/usr/local/sbin/boot"]
