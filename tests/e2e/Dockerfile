# The clients of the `unary`, `bank` and `etcd` tests. tests/e2e/run builds this image with tests/cluster/image.
FROM scratch
COPY e2e /e2e
USER 65532:65532
ENTRYPOINT ["/e2e"]
