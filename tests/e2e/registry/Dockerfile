# The registry of the `sources` test. tests/e2e/run collects the server, its libraries and config.yaml in root/.
FROM scratch
COPY root/ /
USER 65532:65532
ENTRYPOINT ["/registry"]
