# Publishes the files of `cargo lab release` for a tag.
#
# With the variable IMAGE_REPOSITORY it also pushes the images, under one name for both architectures, and the chart beside them. The registry must accept the workflow's token.
#
# With the variable PACKAGE_URL and the secret PACKAGE_KEY it also signs the apt and rpm repositories, and publishes them with GitHub Pages.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    # The image takes nft and its libraries from Debian.
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - env:
          REPOSITORY: ${{ vars.IMAGE_REPOSITORY || 'localhost/overlayd' }}
        run: |
          git config --global --add safe.directory "$PWD"
          rustup target add aarch64-unknown-linux-gnu
          cargo lab release --tag "$GITHUB_REF_NAME" --repository "$REPOSITORY" --out target/files
      - uses: actions/upload-artifact@v6
        with:
          name: files
          path: target/files

  publish:
    needs: build
    runs-on: ubuntu-latest
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
      REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: files
      - if: vars.IMAGE_REPOSITORY != ''
        run: |
          docker login "${REPOSITORY%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          image=$REPOSITORY:${GITHUB_REF_NAME#v}
          for arch in x86_64 aarch64; do
            docker load --input ./*-"$arch"-image.tar
            docker tag "$image" "$image-$arch"
            docker push "$image-$arch"
          done
          docker buildx imagetools create --tag "$image" "$image-x86_64" "$image-aarch64"
          helm registry login "${REPOSITORY%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm push "overlay-${GITHUB_REF_NAME#v}.tgz" "oci://${REPOSITORY%/*}/charts"
      - run: gh release create "$GITHUB_REF_NAME" ./* --verify-tag --notes "CHANGELOG.md lists the upgrade steps and the changes."

  # A job of its own, so that no dependency's build script ever sees the key.
  repositories:
    needs: publish
    if: vars.PACKAGE_URL != ''
    runs-on: ubuntu-latest
    environment: github-pages
    permissions:
      contents: read
      pages: write
      id-token: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: files
          path: files
      - run: sudo apt-get update && sudo apt-get install -y dpkg-dev rpm createrepo-c
      - env:
          KEY: ${{ secrets.PACKAGE_KEY }}
          URL: ${{ vars.PACKAGE_URL }}
        run: dist/repository/make files <(printf '%s\n' "$KEY") "$URL" site
      - uses: actions/upload-pages-artifact@v4
        with:
          path: site
      - uses: actions/deploy-pages@v4
