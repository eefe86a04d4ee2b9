# The lying replica of the `byzantine-liar` test. tests/e2e/run builds this image with tests/cluster/image.
FROM scratch
COPY lockstep-replica /bin/lockstep-replica
ENV LOCKSTEP_FAULTY=double-voter,wrong-reply
USER 65532:65532
ENTRYPOINT ["/bin/lockstep-replica"]
