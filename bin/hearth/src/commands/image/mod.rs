//! `hearth image`: imports, lists, publishes and deletes images.
//!
//! An image belongs to one project or is public, and the API has two sets of routes. A project's routes
//! (`*_project_image`) serve its own images and the public ones, and its own image hides a public one of the
//! same name. The older routes serve only public images. They address an image by its *label*, which is its
//! name with hyphens instead of dots.

pub(super) mod checksum;
mod registry;
mod source;

use std::sync::Mutex;

use anyhow::{Context as _, Result};
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::hardware::DataDisk;
use plasmavmc_client::image_catalog::{self, CatalogImage};
use plasmavmc_client::images::{ImageDetails, ImageImport, ImageName, ProjectImage};
use plasmavmc_client::{ClientError, PlasmaClient};

use super::env::Env;
use super::integrity;
use crate::cli::image::{Image as Command, ImageImportArgs, RegistryArgs};
use crate::cli::labels::{LabelPatch, as_patch};
use crate::cli::vm::hardware::{self, format_setting};
use crate::commands::listing;
use crate::failure::fail;
use crate::output::format_labels;
use crate::output::time::{age, date_and_age};
use crate::output::{Progress, Row, bytes, note};
use crate::signals::until_terminated;
use plasmavmc_client::labels::ImageUpdate;

const SHORT_DIGEST_CHARS: usize = 12;

impl Row for CatalogImage {
    const HEADER: &'static [&'static str] = &["name", "user", "url"];

    fn cells(&self) -> Vec<String> {
        vec![self.name.clone(), self.user.clone(), self.url.clone()]
    }
}

impl Row for ProjectImage {
    const HEADER: &'static [&'static str] = &[
        "name",
        "format",
        "size",
        "disk",
        "sha256",
        "created",
        "visibility",
        "kind",
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_string(),
            self.format.as_str().to_owned(),
            bytes(self.size_bytes),
            bytes(self.virtual_size_bytes),
            hearth_text::format::truncate(&self.sha256, SHORT_DIGEST_CHARS),
            age(&self.created_at),
            visibility(self).to_owned(),
            kind(self),
        ]
    }
}

fn kind(image: &ProjectImage) -> String {
    let special_kind = image.defaults.special_kind();
    special_kind.map_or_else(|| format_setting(&image.kind), str::to_owned)
}

fn changes(labels: LabelPatch, kernel: Option<String>) -> ImageUpdate {
    let mut update = ImageUpdate::default();
    update.labels = labels;
    update.kernel = kernel;
    update
}

/// Returns the name of the image that `source` means. An image from a registry is imported on its first use.
pub(super) async fn find_or_pull(client: &PlasmaClient, project: &Name, source: &str) -> Result<String> {
    let Some(reference) = registry::parse(source)? else {
        return Ok(source.to_owned());
    };
    let whole = reference.whole();
    let find = async || -> Result<Option<String>> {
        let mut images = list(client, project).await?;
        // A project's own image hides a public one of the same name.
        let own = images.iter().filter(|image| !image.public);
        let own_names = Vec::from_iter(own.map(|image| image.name.label().clone()));
        images.retain(|image| !image.public || !own_names.contains(image.name.label()));
        images.retain(|image| {
            image
                .defaults
                .container
                .as_ref()
                .is_some_and(|container| container.reference == whole)
        });
        // A tag may have been imported again after it had moved.
        let newest = images.iter().max_by_key(|image| image.id);
        Ok(newest.map(|image| image.name.to_string()))
    };
    if let Some(name) = find().await? {
        return Ok(name);
    }
    let upload = source::pull(&reference, None, &RegistryArgs::default()).await?;
    let imported = client
        .import_project_image(project, &upload.import, upload_progress(&upload.import))
        .await;
    match imported {
        Ok(image) => Ok(image.name.to_string()),
        // Another `hearth run` may have been faster.
        Err(error) if error.kind() == Some(ErrorKind::AlreadyExists) => find().await?.ok_or_else(|| {
            let hint =
                format!("import it under another name with `hearth image import {source} --name NAME`");
            crate::failure::with_hint(error.into(), hint)
        }),
        Err(error) => Err(error.into()),
    }
}

fn upload_progress(import: &ImageImport) -> impl Fn(u64, u64) + Send + Sync + 'static {
    let name = import.name.clone();
    let progress = Mutex::new(Progress::new());
    move |sent_bytes, total| {
        let percent = sent_bytes.saturating_mul(100).checked_div(total).unwrap_or(100);
        let rounded_percent = percent / 10 * 10;
        if let Ok(mut progress) = progress.lock() {
            progress.show(format!("importing `{name}`: {rounded_percent} %"));
            if sent_bytes == total {
                progress.done("the server is verifying the image, and will unpack and convert it if needed");
            }
        }
    }
}

const fn visibility(image: &ProjectImage) -> &'static str {
    if image.public { "public" } else { "project" }
}

/// Passes on the result of a request that uses `image`. If it failed, and `image` is in the catalog but has not been
/// imported, the error says how to import it.
pub(super) async fn suggest_import<T>(env: &Env, image: &str, result: Result<T, ClientError>) -> Result<T> {
    let error = match result {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    let mirror = None;
    let was_refused = matches!(
        error.kind(),
        Some(ErrorKind::NotFound | ErrorKind::InvalidArgument | ErrorKind::FailedPrecondition)
    );
    if !was_refused || image_catalog::find(image, mirror).is_none() {
        return Err(error.into());
    }
    let images = list(&env.plasmavmc().await?, &env.project()?).await;
    let is_missing = images.is_ok_and(|images| images.iter().all(|known| known.name.as_str() != image));
    if !is_missing {
        return Err(error.into());
    }
    let hint = format!("`{image}` is in the catalog; download it with `hearth image import {image}`");
    Err(crate::failure::with_hint(error.into(), hint))
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let connect = async || -> Result<ImageCommands> {
        Ok(ImageCommands {
            client: env.plasmavmc().await?,
            project: env.project()?,
        })
    };
    match command {
        Command::Catalog => {
            let mirror = None;
            env.out.list(&image_catalog::images(mirror))
        }
        Command::List => {
            let ImageCommands { client, project } = connect().await?;
            listing::print(env, &client, async |client| list(client, &project).await).await
        }
        Command::Show { name, public } => show(env, connect().await?.get(&name, public).await?),
        Command::Import(args) => {
            let update = changes(as_patch(args.labels.parse()?), args.kernel.clone());
            let images = connect().await?;
            let image = until_terminated(images.import(&args)).await?;
            show(env, images.complete_new(image, &update).await?)
        }
        Command::Update {
            name,
            public,
            kernel,
            labels,
        } => {
            let update = changes(labels.patch()?, kernel);
            let images = connect().await?;
            let before = images.get(&name, public).await?;
            let env = &env.comparing(async |env| show(env, before.clone())).await;
            show(env, images.update(before.image, &update).await?)
        }
        Command::Create {
            name,
            from_vm,
            labels,
        } => {
            let update = changes(as_patch(labels.parse()?), None);
            let images = connect().await?;
            let mut progress = Progress::new();
            progress.show(format!("copying the root disk of VM `{from_vm}`"));
            let image = images
                .client
                .create_image(&images.project, &name, &from_vm)
                .await?;
            drop(progress);
            show(env, images.complete_new(image, &update).await?)
        }
        Command::Publish { name } => {
            let ImageCommands { client, project } = connect().await?;
            show(env, client.publish_image(&project, &name).await?)
        }
        Command::Unpublish { name } => {
            let ImageCommands { client, project } = connect().await?;
            let image = client.unpublish_image(&project, &name).await?;
            note(format!(
                "`{name}` now belongs to project `{project}`; existing VMs and volumes keep their disks"
            ));
            show(env, image)
        }
        Command::Delete { name, public } => {
            let images = connect().await?;
            if public {
                images.client.delete_image(name.label()).await?;
            } else {
                let project_is_explicit = env.global.project.is_some();
                images.delete(&name, project_is_explicit).await?;
            }
            note(format!("deleted the image `{name}`"));
            Ok(())
        }
    }
}

fn show(env: &Env, image: impl Into<ImageDetails>) -> Result<()> {
    let details = image.into();
    let image = &details.image;
    let source = image.source.as_ref();
    let defaults = &image.defaults;
    let data_disk = |disk: &DataDisk| {
        format!(
            "{} ({})",
            disk.image.as_deref().unwrap_or("empty"),
            bytes(disk.size_bytes)
        )
    };
    let data_disks: Vec<_> = defaults.data_disks.iter().map(data_disk).collect();
    let mut fields = vec![
        ("name", image.name.to_string()),
        ("id", image.id.to_string()),
        ("visibility", visibility(image).to_owned()),
        ("kind", kind(image)),
        ("format", image.format.as_str().to_owned()),
        ("size", bytes(image.size_bytes)),
        ("disk", bytes(image.virtual_size_bytes)),
        ("sha256", image.sha256.clone()),
        (
            "source",
            source
                .map(|source| source.formats.join(" > "))
                .unwrap_or_default(),
        ),
        (
            "source sha256",
            source.map(|source| source.sha256.clone()).unwrap_or_default(),
        ),
        ("labels", format_labels(&details.labels)),
        ("created", date_and_age(&image.created_at)),
        ("cpus", format_setting(&defaults.vcpus)),
        ("memory", defaults.memory_bytes.map(bytes).unwrap_or_default()),
        ("data disks", data_disks.join(", ")),
    ];
    fields.push(("kernel", defaults.kernel.clone().unwrap_or_default()));
    if let Some(kernel) = &defaults.kernel_image {
        fields.push(("boot args", kernel.boot_args.clone()));
    }
    if let Some(container) = &defaults.container {
        fields.extend([
            ("reference", container.reference.clone()),
            ("entry point", container.entrypoint.join(" ")),
            ("command", container.command.join(" ")),
            ("user", container.user.clone()),
            ("workdir", container.working_dir.clone()),
        ]);
    }
    fields.extend(hardware::rows(&defaults.settings));
    for copy in &details.copies {
        let integrity = integrity::describe(Some(&copy.integrity));
        fields.push(match (&copy.node, &copy.server) {
            (Some(node), _) => ("copy", format!("on node {node}: {integrity}")),
            (None, Some(server)) => ("copy", format!("on server {server}: {integrity}")),
            (None, None) => ("integrity", integrity),
        });
    }
    env.out.show(&details, &fields)?;
    for warning in &image.warnings {
        note(format!("warning: {warning}"));
    }
    Ok(())
}

/// Returns whether a project's image route is unavailable, because the caller may not use it or the server
/// predates it. Public images remain available to every signed-in user, even one without a project.
fn is_missing_or_forbidden(error: &ClientError) -> bool {
    matches!(
        error.kind(),
        Some(ErrorKind::NotFound | ErrorKind::PermissionDenied)
    )
}

/// Lists the images that `project` can use.
async fn list(client: &PlasmaClient, project: &Name) -> Result<Vec<ProjectImage>> {
    match client.list_project_images(project).await {
        Err(error) if is_missing_or_forbidden(&error) => {
            let public = client.list_images().await?.items;
            note(format!(
                "only public images are listed; those of project `{project}` are not available to you"
            ));
            Ok(public.into_iter().map(Into::into).collect())
        }
        result => Ok(result?.items),
    }
}

/// Operations on the images that one project can use: its own and the public ones.
struct ImageCommands {
    client: PlasmaClient,
    project: Name,
}

impl ImageCommands {
    /// Returns the project's image of that name, or else the public one. With `public_only`, the project's
    /// own image is ignored.
    async fn get(&self, name: &ImageName, public_only: bool) -> Result<ImageDetails> {
        match self.client.get_image_details(&self.project, name).await {
            Ok(details) if details.image.public || !public_only => return Ok(details),
            // The project's own image hides the public one.
            Ok(_) => {}
            Err(error) if is_missing_or_forbidden(&error) => {}
            Err(error) => return Err(error.into()),
        }
        let public_image = self.client.get_image(name.label()).await?;
        Ok(self.with_details(public_image.into()).await.into())
    }

    /// Replaces a public image with its entry in the project's listing, if there is one. That entry has more
    /// details: the image's warnings, and its name instead of its label.
    async fn with_details(&self, image: ProjectImage) -> ProjectImage {
        let Ok(listing) = self.client.list_project_images(&self.project).await else {
            return image;
        };
        listing
            .items
            .into_iter()
            .find(|listed| listed.id == image.id)
            .unwrap_or(image)
    }

    /// Gives a new image its labels and its kernel, which an upload cannot carry.
    async fn complete_new(&self, image: ProjectImage, update: &ImageUpdate) -> Result<ImageDetails> {
        if *update == ImageUpdate::default() {
            return Ok(image.into());
        }
        let missing = if update.kernel.is_some() {
            "kernel and labels"
        } else {
            "labels"
        };
        let failure = format!(
            "the image `{}` was created, but without its {missing}",
            image.name
        );
        self.update(image, update).await.context(failure)
    }

    async fn update(&self, image: ProjectImage, update: &ImageUpdate) -> Result<ImageDetails> {
        if !image.public {
            return Ok(self
                .client
                .update_project_image(&self.project, &image.name, update)
                .await?);
        }
        let updated = self.client.update_public_image(&image.name, update).await?;
        let mut details = ImageDetails::from(image);
        details.labels = updated.labels;
        if let Some(kernel) = &update.kernel {
            details.image.defaults.kernel = (!kernel.is_empty()).then(|| kernel.clone());
        }
        Ok(details)
    }

    async fn import(&self, args: &ImageImportArgs) -> Result<ProjectImage> {
        let public = args.public;
        if !public {
            self.check_project().await?;
        }
        let upload = source::prepare(args).await?;
        let import = &upload.import;
        let report_progress = upload_progress(import);
        if public {
            let image = self.client.import_public_image(import, report_progress).await?;
            return Ok(self.with_details(image.into()).await);
        }

        let image = self
            .client
            .import_project_image(&self.project, import, report_progress)
            .await?;
        note(format!(
            "only project `{}` can use it; an administrator shares it with `hearth image publish {}`",
            self.project, image.name
        ));
        Ok(image)
    }

    /// Fails before a long download if the project does not exist, or if the server has no project images.
    /// Other errors are left for the import itself to report.
    async fn check_project(&self) -> Result<()> {
        match self.client.list_project_images(&self.project).await {
            Err(ClientError::Api { detail, .. }) if detail.kind == ErrorKind::NotFound => Err(fail(
                detail.kind,
                format!(
                    "cannot import into project `{}`: {}",
                    self.project, detail.message
                ),
                "choose a project with --project; a server of an earlier release has public images only (--public)",
            )),
            _ => Ok(()),
        }
    }

    /// Deletes the project's own image, or else the public image of that name.
    ///
    /// The project's image is deleted without looking it up first. On a retry with the same idempotency key,
    /// a lookup would no longer find that image, and the command would delete the public one instead.
    ///
    /// `project_is_explicit` means that the user selected the project, instead of using the default one.
    async fn delete(&self, name: &ImageName, project_is_explicit: bool) -> Result<()> {
        let project_error = match self.client.delete_project_image(&self.project, name).await {
            Ok(()) => return Ok(()),
            Err(error) if is_missing_or_forbidden(&error) => error,
            Err(error) => return Err(error.into()),
        };

        // Nothing was deleted in the project. Its listing tells whether the name means a public image.
        let images = match self.client.list_project_images(&self.project).await {
            Ok(listing) => listing.items,
            Err(error) if is_missing_or_forbidden(&error) => {
                // A mistyped project name must not cause the public image to be deleted.
                if project_is_explicit {
                    return Err(fail(
                        error.kind().unwrap_or(ErrorKind::NotFound),
                        format!("cannot look up `{name}` in project `{}`: {error}", self.project),
                        "to delete the public image of that name, add --public",
                    ));
                }
                // The default project is not available, so only a public image can be meant.
                return Ok(self.client.delete_image(name.label()).await?);
            }
            Err(error) => return Err(error.into()),
        };
        match images.iter().find(|image| image.name.label() == name.label()) {
            Some(image) if image.public => Ok(self.client.delete_image(name.label()).await?),
            // The project has such an image, but the caller could not delete it.
            Some(_) => Err(project_error.into()),
            // Try the public image anyway. It may be unlisted because an earlier deletion was interrupted, or
            // already deleted under the same idempotency key.
            None => match self.client.delete_image(name.label()).await {
                Err(error) if is_missing_or_forbidden(&error) => Err(project_error.into()),
                result => Ok(result?),
            },
        }
    }
}
