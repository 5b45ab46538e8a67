//! Reads what users supply: files, downloads, standard input and answers to prompts.

pub(super) mod fetch;
pub(super) mod guest_data;
pub(super) mod local_disk;
pub(super) mod prompt;
pub(super) mod secret_file;
pub(super) mod text_file;
