# For a tag such as v1.2.3, builds the archive and the Debian package, and attaches them to a draft release.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions: {}

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    # The binary needs the glibc of this image, or a newer one.
    container: rust:1.95-bookworm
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

  # Only this job may write, and it runs no code of the repository or its dependencies.
  draft:
    needs: build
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
