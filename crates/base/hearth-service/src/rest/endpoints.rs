//! The base URLs of one service.

use std::sync::atomic::{AtomicUsize, Ordering};

use reqwest::Url;

/// At least one base URL, without a trailing slash, and which of them is in use.
#[derive(Debug)]
pub(super) struct Endpoints {
    urls: Vec<String>,
    current: AtomicUsize,
}

impl Endpoints {
    /// An invalid URL is kept as it is: the first request reports it.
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

    /// The path and query of a URL below one of the endpoints.
    pub(super) fn split(&self, url: &Url) -> Option<String> {
        let mut rests = self
            .urls
            .iter()
            .filter_map(|base| url.as_str().strip_prefix(base));
        rests.find(|rest| rest.starts_with('/')).map(str::to_owned)
    }
}
