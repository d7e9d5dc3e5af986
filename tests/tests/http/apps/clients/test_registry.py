"""skopeo with an image registry, which builds the URLs of uploads from the forwarded headers."""

import tarfile
import unittest

import lab


def copy_image(source: str, destination: str) -> None:
    # skopeo speaks plain HTTP only if it need not verify certificates.
    options = [] if lab.WAY == "site" else ["--src-tls-verify=false", "--dest-tls-verify=false"]
    lab.run("skopeo", "--insecure-policy", "copy", *options, source, destination)


class Images(unittest.TestCase):
    def test_pushed_layer_is_pulled_whole(self) -> None:
        lab.write_random("content", 4 * lab.MIB)
        with tarfile.open("layer.tar.gz", "w:gz") as layer:
            layer.add("content")
        image = f"docker://{lab.authority('registry')}/{lab.WAY}/shop:latest"

        copy_image("tarball:layer.tar.gz", image)
        copy_image(image, "dir:pulled")

        digest = lab.digest("layer.tar.gz")
        self.assertEqual(lab.digest(f"pulled/{digest}"), digest)
