//! Images of projects: names with dots, visibility, and uploads in any supported format.
//!
//! [`crate::types::Image`] and the calls on `/v1/images` deal with public images only.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use hearth_types::{ImageId, Labels, Name};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::hardware::{ImageDefaults, ImageKind};
use crate::integrity::ImageCopy;
use crate::types::{Image, ImageFormat};
use crate::{ClientError, PlasmaClient};

/// The name of an image: like a [`Name`], but dots are allowed, as in `ubuntu-24.04`.
///
/// A dot and a hyphen are interchangeable, so `ubuntu-24-04` names the same image. Servers and clients that
/// support only [`Name`] see the spelling with hyphens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ImageName {
    text: String,
    label: Name,
}

/// The error for a string that is not a valid [`ImageName`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{}` is not a valid image name; use 1 to 63 of a-z, 0-9, . and -, begin with a letter, and end with a letter or digit",
    .0.escape_debug()
)]
pub struct ImageNameError(String);

impl ImageName {
    /// The name as it was written.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The name with dots replaced by hyphens. Names with equal labels refer to the same image.
    #[must_use]
    pub const fn label(&self) -> &Name {
        &self.label
    }
}

impl TryFrom<String> for ImageName {
    type Error = ImageNameError;

    fn try_from(text: String) -> Result<Self, ImageNameError> {
        match text.replace('.', "-").parse() {
            Ok(label) => Ok(Self { text, label }),
            Err(_) => Err(ImageNameError(text)),
        }
    }
}

impl FromStr for ImageName {
    type Err = ImageNameError;

    fn from_str(text: &str) -> Result<Self, ImageNameError> {
        Self::try_from(text.to_owned())
    }
}

impl From<Name> for ImageName {
    fn from(label: Name) -> Self {
        let text = label.to_string();
        Self { text, label }
    }
}

impl From<ImageName> for String {
    fn from(name: ImageName) -> Self {
        name.text
    }
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// An image as a project sees it: one of its own, or a public one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectImage {
    /// Identifier; publishing does not change it.
    #[schema(value_type = String, format = Uuid)]
    pub id: ImageId,
    /// Name, unique among the project's own images or among the public ones.
    #[schema(value_type = String, example = "ubuntu-24.04")]
    pub name: ImageName,
    /// Whether every project can use the image.
    pub public: bool,
    /// Format of the stored file.
    pub format: ImageFormat,
    /// SHA-256 of the stored file, 64 hexadecimal digits.
    pub sha256: String,
    /// Size of the stored file.
    pub size_bytes: u64,
    /// Size of the disk that a guest sees.
    pub virtual_size_bytes: u64,
    /// Import time (RFC 3339).
    pub created_at: String,
    /// The upload, if it was unpacked or converted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<ImageSource>,
    /// Warnings from the import, such as that the disk cannot boot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The kind of medium that the image contains.
    #[serde(default)]
    pub kind: ImageKind,
    /// Default settings for VMs that are created from the image. The create request can override them.
    #[serde(default, skip_serializing_if = "ImageDefaults::is_empty")]
    pub defaults: ImageDefaults,
}

impl From<Image> for ProjectImage {
    fn from(image: Image) -> Self {
        Self {
            id: image.id,
            name: image.name.into(),
            public: true,
            format: image.format,
            sha256: image.sha256,
            size_bytes: image.size_bytes,
            virtual_size_bytes: image.virtual_size_bytes,
            created_at: image.created_at,
            source: None,
            warnings: Vec::new(),
            kind: ImageKind::Disk,
            defaults: ImageDefaults::default(),
        }
    }
}

/// An image with all the fields that a get response has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ImageDetails {
    /// The basic fields.
    #[serde(flatten)]
    pub image: ProjectImage,
    /// The copies of the file on servers and nodes. Only get responses include them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<ImageCopy>,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

impl From<ProjectImage> for ImageDetails {
    fn from(image: ProjectImage) -> Self {
        Self {
            image,
            copies: Vec::new(),
            labels: Labels::default(),
        }
    }
}

/// The upload that an image was unpacked or converted from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImageSource {
    /// The upload's formats, outermost first, such as `xz`, `tar`, `raw`.
    pub formats: Vec<String>,
    /// The upload's SHA-256.
    pub sha256: String,
}

/// The images that a project can use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectImageList {
    /// Ordered by name; the project's own image comes before a public one of the same name.
    pub items: Vec<ProjectImage>,
}

/// The parameters of an upload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ImageImportQuery {
    /// Expected format; by default it is detected from the content. `qcow2` rejects any other disk format; `raw` also
    /// accepts unrecognized data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[param(inline)]
    pub format: Option<ImageFormat>,
    /// SHA-256 of the uploaded bytes, 64 hexadecimal digits; an upload that does not match is refused.
    pub sha256: String,
}

/// A file to import. The server unpacks and converts it.
#[derive(Clone, Debug)]
pub struct ImageImport {
    /// The name of the new image.
    pub name: ImageName,
    /// See [`ImageImportQuery::format`].
    pub format: Option<ImageFormat>,
    pub path: PathBuf,
    /// The file's SHA-256; computed if `None`.
    pub sha256: Option<String>,
}

impl PlasmaClient {
    /// Lists the project's own images and the public ones.
    pub async fn list_project_images(&self, project: &Name) -> Result<ProjectImageList, ClientError> {
        let path = format!("/v1/projects/{project}/images");
        self.call("listing images", self.rest.list_request(&path)).await
    }

    /// Gets the project's own image of that name, or else the public one.
    pub async fn get_project_image(
        &self,
        project: &Name,
        name: &ImageName,
    ) -> Result<ProjectImage, ClientError> {
        Ok(self.get_image_details(project, name).await?.image)
    }

    /// Like [`Self::get_project_image`], with the integrity of the image's copies.
    pub async fn get_image_details(
        &self,
        project: &Name,
        name: &ImageName,
    ) -> Result<ImageDetails, ClientError> {
        let path = image_path(project, name, "");
        self.call("reading an image", self.rest.request(Method::GET, &path))
            .await
    }

    /// Imports a file as an image that only this project can use. `progress` receives the bytes sent and the
    /// total. The call has no timeout, because the server converts the file before it responds.
    pub async fn import_project_image(
        &self,
        project: &Name,
        import: &ImageImport,
        progress: impl Fn(u64, u64) + Send + Sync + 'static,
    ) -> Result<ProjectImage, ClientError> {
        let path = image_path(project, &import.name, "");
        self.put_image(&path, import, progress).await
    }

    /// Imports a file as a public image; otherwise like [`Self::import_project_image`].
    pub async fn import_public_image(
        &self,
        import: &ImageImport,
        progress: impl Fn(u64, u64) + Send + Sync + 'static,
    ) -> Result<Image, ClientError> {
        let path = format!("/v1/images/{}", import.name);
        self.put_image(&path, import, progress).await
    }

    /// Deletes one of the project's own images. Public images are never deleted by this call.
    pub async fn delete_project_image(&self, project: &Name, name: &ImageName) -> Result<(), ClientError> {
        self.send_delete(&image_path(project, name, "")).await
    }

    /// Makes one of the project's images public.
    pub async fn publish_image(&self, project: &Name, name: &ImageName) -> Result<ProjectImage, ClientError> {
        let path = image_path(project, name, "/publish");
        self.mutate("publishing an image", self.rest.request(Method::POST, &path))
            .await
    }

    /// Makes a public image private to the project.
    pub async fn unpublish_image(
        &self,
        project: &Name,
        name: &ImageName,
    ) -> Result<ProjectImage, ClientError> {
        let path = image_path(project, name, "/unpublish");
        self.mutate("unpublishing an image", self.rest.request(Method::POST, &path))
            .await
    }
}

fn image_path(project: &Name, name: &ImageName, suffix: &str) -> String {
    format!("/v1/projects/{project}/images/{name}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_names_may_have_dots() {
        let name: ImageName = "ubuntu-24.04".parse().unwrap();
        assert_eq!(name.as_str(), "ubuntu-24.04");
        assert_eq!(name.label().as_str(), "ubuntu-24-04");
        assert_eq!(serde_json::to_string(&name).unwrap(), "\"ubuntu-24.04\"");
        for bad in [
            "",
            ".",
            "..",
            ".a",
            "a.",
            "24.04",
            "a/b",
            "Ubuntu",
            "a_b",
            &"a".repeat(64),
        ] {
            assert!(bad.parse::<ImageName>().is_err(), "`{bad}` was accepted");
        }
    }
}
