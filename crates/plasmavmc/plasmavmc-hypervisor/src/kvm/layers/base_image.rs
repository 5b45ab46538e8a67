//! Copies a base image's data into the layer above it.
//!
//! `qemu-img rebase` would do that too, but it reads the disk's whole virtual size, which takes an hour for an
//! empty disk of 16 TiB. This reads only what is allocated within the size of the image.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use super::tuning;
use crate::HypervisorError;
use crate::files::utf8;
use crate::kvm::disk::qemu_img;

/// Makes the first `length` bytes of `layer` independent of its backing file. Does not sync the layer.
pub(super) async fn copy_into(layer: &Path, length: u64, limit: Duration) -> Result<(), HypervisorError> {
    let with_image = json!({ "driver": "qcow2", "file": { "driver": "file", "filename": utf8(layer)? } });
    let mut without_image = with_image.clone();
    without_image["backing"] = Value::Null;
    let start_of = |node: Value| json!({ "driver": "raw", "size": length, "file": node });

    // Reading through this filter writes what comes from the backing file into the layer.
    let copying = json!({ "driver": "copy-on-read", "file": with_image });
    // QEMU 7.2 aborts if such a read starts inside a cluster with subclusters. This driver only aligns requests.
    let mut source =
        start_of(json!({ "driver": "blkdebug", "align": tuning::CLUSTER_BYTES, "image": copying }));
    source["read-only"] = false.into();
    let source = format!("json:{source}");
    let sink = format!("driver=null-co,size={length}");
    let read = ["convert", "-q", "-n", "--target-image-opts", "--", &source, &sink];
    qemu_img(&read.map(OsStr::new), limit).await?;

    // The filter silently copies nothing if it cannot write, so the result is checked.
    let [first, second] = [with_image, without_image].map(|node| format!("json:{}", start_of(node)));
    let compare = ["compare", "-q", "--", &first, &second];
    match qemu_img(&compare.map(OsStr::new), limit).await {
        Err(HypervisorError::Program { program, message }) => Err(HypervisorError::Program {
            program,
            message: format!("the copy of the base image is incomplete {message}")
                .trim_end()
                .to_owned(),
        }),
        result => result.map(drop),
    }
}
