//! A catalog of well-known cloud images, with the URLs of their publishers' current builds.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Where to download an image and its checksum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CatalogImage {
    /// The well-known name.
    pub name: String,
    /// The account that gets the SSH keys.
    pub user: String,
    /// URL of the current build.
    pub url: String,
    /// URL of the image's checksum file.
    pub checksum_url: String,
}

/// The well-known images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CatalogImageList {
    /// Ordered by name.
    pub items: Vec<CatalogImage>,
}

/// An image for the server to download. Set either `url` or `catalog`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImageDownload {
    /// Name of the new image.
    pub name: String,
    /// URL of the file. Plain HTTP requires `checksum`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// Name of a catalog image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catalog: Option<String>,
    /// Replaces the scheme and host of a catalog image's publisher.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<String>,
    /// SHA-256 or SHA-512 of the file: the digest, a line of a checksum file, or that file's URL. Default: the
    /// publisher's for a catalog image, else none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksum: Option<String>,
}

struct Entry {
    name: &'static str,
    user: &'static str,
    origin: &'static str,
    directory: &'static str,
    file: &'static str,
    checksums: &'static str,
}

const ENTRIES: [Entry; 6] = [
    Entry {
        name: "almalinux-9",
        user: "almalinux",
        origin: "https://repo.almalinux.org",
        directory: "almalinux/9/cloud/x86_64/images",
        file: "AlmaLinux-9-GenericCloud-latest.x86_64.qcow2",
        checksums: "CHECKSUM",
    },
    Entry {
        name: "debian-12",
        user: "debian",
        origin: "https://cloud.debian.org",
        directory: "images/cloud/bookworm/latest",
        file: "debian-12-generic-amd64.qcow2",
        checksums: "SHA512SUMS",
    },
    Entry {
        name: "debian-13",
        user: "debian",
        origin: "https://cloud.debian.org",
        directory: "images/cloud/trixie/latest",
        file: "debian-13-generic-amd64.qcow2",
        checksums: "SHA512SUMS",
    },
    Entry {
        name: "rocky-9",
        user: "rocky",
        origin: "https://dl.rockylinux.org",
        directory: "pub/rocky/9/images/x86_64",
        file: "Rocky-9-GenericCloud-Base.latest.x86_64.qcow2",
        checksums: "Rocky-9-GenericCloud-Base.latest.x86_64.qcow2.CHECKSUM",
    },
    Entry {
        name: "ubuntu-22.04",
        user: "ubuntu",
        origin: "https://cloud-images.ubuntu.com",
        directory: "releases/jammy/release",
        file: "ubuntu-22.04-server-cloudimg-amd64.img",
        checksums: "SHA256SUMS",
    },
    Entry {
        name: "ubuntu-24.04",
        user: "ubuntu",
        origin: "https://cloud-images.ubuntu.com",
        directory: "releases/noble/release",
        file: "ubuntu-24.04-server-cloudimg-amd64.img",
        checksums: "SHA256SUMS",
    },
];

/// Returns all catalog images. If `mirror` is set, it replaces the publisher's scheme and host in the URLs.
#[must_use]
pub fn images(mirror: Option<&str>) -> Vec<CatalogImage> {
    let locate = |entry: &Entry| {
        let origin = mirror.unwrap_or(entry.origin).trim_end_matches('/');
        CatalogImage {
            name: entry.name.to_owned(),
            user: entry.user.to_owned(),
            url: format!("{origin}/{}/{}", entry.directory, entry.file),
            checksum_url: format!("{origin}/{}/{}", entry.directory, entry.checksums),
        }
    };
    ENTRIES.iter().map(locate).collect()
}

/// Finds a catalog image by name. The comparison ignores case and treats dots and hyphens as equal.
#[must_use]
pub fn find(name: &str, mirror: Option<&str>) -> Option<CatalogImage> {
    let normalize = |name: &str| name.to_ascii_lowercase().replace('.', "-");
    images(mirror)
        .into_iter()
        .find(|image| normalize(&image.name) == normalize(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_resolve_to_the_publisher_or_a_mirror() {
        let debian = find("debian-13", None).unwrap();
        let directory = "https://cloud.debian.org/images/cloud/trixie/latest";
        assert_eq!(debian.url, format!("{directory}/debian-13-generic-amd64.qcow2"));
        assert_eq!(debian.checksum_url, format!("{directory}/SHA512SUMS"));
        let ubuntu = find("Ubuntu-24-04", Some("http://mirror.test/ubuntu/")).unwrap();
        assert_eq!(ubuntu.name, "ubuntu-24.04");
        assert_eq!(
            ubuntu.checksum_url,
            "http://mirror.test/ubuntu/releases/noble/release/SHA256SUMS"
        );
        assert_eq!(find("debian", None), None);
    }
}
