name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  FLEETFED_REPOSITORY: ${{ github.repository }}
  REGISTRY: ghcr.io/${{ github.repository }}
  TAG: ${{ github.ref_name }}

jobs:
  # Every other job depends on this one, so nothing is published while an action or the base image is unpinned.
  audit:
    name: Pins and known vulnerabilities
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make check-pins audit

  test:
    name: Tests and site
    needs: audit
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: sudo .ci/packages
      - run: make check-tag
      - run: make lint types test-long docs
      - uses: actions/upload-pages-artifact@v4
        with:
          path: site

  # A new machine, on which none of the tests' libraries has run.
  build:
    name: Wheel
    needs: test
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make wheel
      - uses: actions/upload-artifact@v4
        with:
          name: python
          path: dist/python

  packages:
    name: Debian packages
    needs: build
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make packages ARGS=--release
      - run: sudo apt-get update && sudo apt-get install --yes ./dist/amd64/*.deb && fleetfed --help
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: dist/*/*.deb

  images:
    name: Images on ${{ matrix.runner }}
    needs: build
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: docker/login-action@v3
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - run: make push-images

  index:
    name: Multi-architecture images
    needs: [images, packages]
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: docker/login-action@v3
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - run: make push-index
      - uses: actions/attest-build-provenance@v3
        with:
          subject-checksums: dist/images.sha256

  publish:
    name: GitHub release
    needs: index
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          name: python
          path: dist/python
      - uses: actions/download-artifact@v5
        with:
          name: packages
          path: dist
      - run: make release-files
      - uses: actions/attest-build-provenance@v3
        with:
          subject-path: dist/release/*
      - run: gh release create "$GITHUB_REF_NAME" dist/release/* --repo "$GITHUB_REPOSITORY" --verify-tag --generate-notes
        env:
          GH_TOKEN: ${{ github.token }}

  # PyPI trusts this job's identity, so it runs none of the project's code. The action attests each file there too.
  pypi:
    name: PyPI
    needs: publish
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: python
          path: dist
      - uses: pypa/gh-action-pypi-publish@v1.14.2

  site:
    name: Documentation site
    needs: publish
    runs-on: ubuntu-24.04
    permissions:
      pages: write
      id-token: write
    environment: github-pages
    steps:
      - uses: actions/deploy-pages@v4
