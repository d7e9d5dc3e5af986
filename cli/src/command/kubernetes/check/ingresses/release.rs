//! The release of an ingress-nginx, and the releases that changed how it reads its settings.

use super::controller::NginxController;

/// The label in which its chart and its manifests name the release.
const VERSION_LABEL: &str = "app.kubernetes.io/version";

/// A release without its patch number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NginxRelease {
    major: u32,
    minor: u32,
}

impl NginxRelease {
    /// `allow-snippet-annotations` is off by default.
    pub(super) const SNIPPETS_OFF: Self = Self { major: 1, minor: 9 };
    /// `annotations-risk-level` is `High` by default, which excludes snippets.
    pub(super) const RISK_LIMITED: Self = Self { major: 1, minor: 12 };
    /// `use-forwarded-headers` names the client also beside `use-proxy-protocol`.
    pub(super) const HEADERS_BESIDE_PROXY_PROTOCOL: Self = Self { major: 1, minor: 13 };
    /// `cors-allow-origin` can have `null`.
    pub(super) const NULL_ORIGIN: Self = Self { major: 1, minor: 13 };

    /// Reads the image's tag, or else the pods' label.
    pub(super) fn of(controller: &NginxController<'_>) -> Option<Self> {
        let image = &controller.container.image;
        let without_digest = image.split_once('@').map_or(image.as_str(), |(name, _)| name);
        let tag = without_digest.rsplit_once(':').map(|(_, tag)| tag);
        let label = controller.pod().metadata.labels.get(VERSION_LABEL);
        tag.and_then(Self::parse).or_else(|| Self::parse(label?))
    }

    /// Takes `v1.12.1`, and distributors' forms such as `nginx-1.9.4-hardened1`. The project ended before 2.0, so a higher
    /// number is somebody else's.
    fn parse(text: &str) -> Option<Self> {
        let version = text.trim_start_matches("nginx-").trim_start_matches('v');
        let [major, minor, _patch] = version.splitn(3, '.').collect::<Vec<_>>()[..] else { return None };
        let release = Self { major: major.parse().ok()?, minor: minor.parse().ok()? };
        (release.major <= 1).then_some(release)
    }
}
