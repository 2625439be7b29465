# For a tag such as v1.2.3, builds the archive and the Debian package, and attaches them to a draft release.
# It also publishes the image and the Helm chart to the OCI registry that the variable REGISTRY names, as HOST/NAMESPACE.
# Nothing is published unless `.ci/run` and every step of `.ci/long` pass.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions: {}

env:
  REGISTRY: ${{ vars.REGISTRY }}

jobs:
  check:
    permissions:
      contents: read
    uses: ./.github/workflows/check.yml

  long:
    permissions:
      contents: read
    uses: ./.github/workflows/nightly.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    # The binary needs the glibc of this image, or a newer one.
    container: rust:1.100-bookworm
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names the version
        run: |
          version=$(cargo pkgid --locked quorate | sed 's/.*[#@]//')
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but Cargo.toml has version $version."
            exit 1
          fi
          if ! grep -qx "version: $version" deploy/helm/Chart.yaml || ! grep -qx "appVersion: $version" deploy/helm/Chart.yaml; then
            echo "::error::The tag is $GITHUB_REF_NAME, but deploy/helm/Chart.yaml has another version."
            exit 1
          fi
      - run: cargo build --profile dist --locked --bin quorate
      - name: Build the archive and the package
        run: |
          mkdir assets
          cd assets
          archive=$(../deploy/archive.sh ../target/dist/quorate)
          package=$(../deploy/debian/build.sh ../target/dist/quorate)
          sha256sum "$archive" "$package" > SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: assets
          path: assets
          if-no-files-found: error
          retention-days: 7

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - name: Check that the registry is set
        run: |
          if [ -z "$REGISTRY" ]; then
            echo "::error::Set the repository's variable REGISTRY to HOST/NAMESPACE, in lower case, and run this job again."
            exit 1
          fi
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: azure/setup-helm@v4
      - name: Build the image and the chart
        run: |
          image=$REGISTRY/quorate:${GITHUB_REF_NAME#v}
          docker build --file deploy/Dockerfile --tag "$image" \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --label "org.opencontainers.image.revision=$GITHUB_SHA" .
          docker run --rm "$image" --version
          mkdir packages
          docker save --output packages/image.tar "$image"
          deploy/package-chart.sh "$image" packages
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: packages
          if-no-files-found: error
          retention-days: 7

  # Only the following jobs may write, and they run no code of the repository or its dependencies.
  publish:
    needs: [check, long, build, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages
          path: packages
      - uses: azure/setup-helm@v4
      - name: Push the image, and then the chart that needs it
        env:
          # GitHub's own registry needs neither the variable nor the secret.
          REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}
          REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN || github.token }}
        run: |
          host=${REGISTRY%%/*} version=${GITHUB_REF_NAME#v}
          printenv REGISTRY_TOKEN | docker login "$host" --username "$REGISTRY_USER" --password-stdin
          printenv REGISTRY_TOKEN | helm registry login "$host" --username "$REGISTRY_USER" --password-stdin
          docker load --input packages/image.tar
          docker push "$REGISTRY/quorate:$version"
          helm push "packages/quorate-$version.tgz" "oci://$REGISTRY/charts"

  draft:
    needs: [check, long, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: assets
          path: assets
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" assets/* --draft --verify-tag --title "Quorate ${GITHUB_REF_NAME#v}" \
            --notes "See [CHANGELOG.md]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
