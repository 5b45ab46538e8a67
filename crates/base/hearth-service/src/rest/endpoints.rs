//! The base URLs of one service.

use std::sync::atomic::{AtomicUsize, Ordering};

use reqwest::Url;

/// One or more base URLs, without trailing slashes, and the index of the one in use.
#[derive(Debug)]
pub(super) struct Endpoints {
    urls: Vec<String>,
    current: AtomicUsize,
}

impl Endpoints {
    /// Parses a comma-separated list. An invalid URL is stored unchanged, and the first request reports the
    /// error.
    pub(super) fn parse(list: &str) -> Self {
        let normalize = |text: &str| {
            let url = Url::parse(text).map_or_else(|_| text.to_owned(), String::from);
            url.trim_end_matches('/').to_owned()
        };
        let texts = list.trim_matches([',', ' ']).split(',');
        Self {
            urls: texts.map(|text| normalize(text.trim())).collect(),
            current: AtomicUsize::new(0),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.urls.len()
    }

    pub(super) fn get(&self, index: usize) -> &str {
        &self.urls[index]
    }

    pub(super) fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    pub(super) fn set_current(&self, index: usize) {
        self.current.store(index, Ordering::Relaxed);
    }

    /// Returns the path and query of `url` if it is below one of the endpoints.
    pub(super) fn path_and_query(&self, url: &Url) -> Option<String> {
        let mut suffixes = self
            .urls
            .iter()
            .filter_map(|base| url.as_str().strip_prefix(base));
        suffixes.find(|suffix| suffix.starts_with('/')).map(str::to_owned)
    }
}
