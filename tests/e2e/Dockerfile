# The pods of the `unary`, `bank`, `etcd` and `orders` tests. tests/e2e/run builds it with tests/cluster/image.
FROM scratch
COPY . /
USER 65532:65532
ENTRYPOINT ["/e2e"]
