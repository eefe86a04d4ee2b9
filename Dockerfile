# The image contains three static programs and CA certificates, and no shell. A pod names the program that it runs:
# /bin/lockstep-operator, /bin/lockstep-replica or /bin/lockstep.
#
# tests/cluster/build-image creates target/image and builds this file, with Docker or with the builder in
# tests/cluster/go/image. Use only instructions that this builder supports.
FROM scratch
COPY target/image/ /
ENV PATH=/bin
USER 65532:65532
ENTRYPOINT ["/bin/lockstep"]
