name: Free disk space
description: Removes unused SDKs from a Linux runner, because GitHub promises only 14 GB for builds, images and nodes.
runs:
  using: composite
  steps:
    - if: runner.environment == 'github-hosted'
      shell: bash
      run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/{dotnet,swift} /opt/hostedtoolcache/CodeQL
