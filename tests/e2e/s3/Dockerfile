# The S3 server of the `backup` test. The script `load` collects SeaweedFS and s3.json in root/.
FROM scratch
COPY root/ /
USER 65532:65532
ENTRYPOINT ["/weed"]
