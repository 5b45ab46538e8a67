//! Well-known cloud images, and where their publishers keep the current build.

use serde::Serialize;

use crate::output::Row;

/// Where to download an image and its checksum.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct CatalogImage {
    pub(super) name: &'static str,
    /// The account that gets the SSH keys.
    user: &'static str,
    pub(super) url: String,
    pub(super) checksum_url: String,
}

impl Row for CatalogImage {
    const HEADER: &'static [&'static str] = &["name", "user", "url"];

    fn cells(&self) -> Vec<String> {
        vec![self.name.to_owned(), self.user.to_owned(), self.url.clone()]
    }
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

/// Every image, at its publisher or at a mirror that replaces the publisher's scheme and host.
pub(super) fn images(mirror: Option<&str>) -> Vec<CatalogImage> {
    let locate = |entry: &Entry| {
        let origin = mirror.unwrap_or(entry.origin).trim_end_matches('/');
        CatalogImage {
            name: entry.name,
            user: entry.user,
            url: format!("{origin}/{}/{}", entry.directory, entry.file),
            checksum_url: format!("{origin}/{}/{}", entry.directory, entry.checksums),
        }
    };
    ENTRIES.iter().map(locate).collect()
}

pub(super) fn find(name: &str, mirror: Option<&str>) -> Option<CatalogImage> {
    let label = |name: &str| name.to_ascii_lowercase().replace('.', "-");
    images(mirror)
        .into_iter()
        .find(|image| label(image.name) == label(name))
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
