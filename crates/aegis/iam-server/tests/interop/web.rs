//! A minimal browser that uses real connections. It stores cookies, follows redirects and submits forms, but
//! runs no scripts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use reqwest::{RequestBuilder, Url};

use super::process::PROCESS_TIMEOUT;
use crate::common::PASSWORD;
use crate::common::browser::unescape;

const MAX_REDIRECTS: usize = 20;

#[derive(Clone)]
pub(super) struct HttpBrowser {
    pub(super) http: reqwest::Client,
    /// Cookie values, keyed by port and cookie name.
    cookies: BTreeMap<(Option<u16>, String), String>,
}

#[derive(Debug)]
pub(super) struct Page {
    pub(super) url: Url,
    pub(super) status: u16,
    pub(super) text: String,
}

/// Returns the attribute `name` of an HTML tag. `tag` is the page's text after the tag's name.
fn attribute(tag: &str, name: &str) -> Option<String> {
    let attributes = tag.split('>').next()?;
    let (_, rest) = attributes.split_once(&format!(" {name}=\""))?;
    let (value, _) = rest.split_once('"')?;
    Some(unescape(value))
}

fn meta_refresh_target(html: &str) -> Option<String> {
    let (_, rest) = html.split_once("content=\"0;url=")?;
    let (target, _) = rest.split_once('"')?;
    Some(unescape(target))
}

impl HttpBrowser {
    /// Creates a browser that trusts `ca`. If `source` is given, it connects from that address.
    pub(super) fn new(ca: &Path, source: Option<IpAddr>) -> Self {
        let tls = hearth_service::tls::anonymous_client_config(ca).unwrap();
        let http = hearth_service::http_client::direct_with_tls(&tls)
            .local_address(source)
            .timeout(PROCESS_TIMEOUT);
        Self {
            http: http.build().unwrap(),
            cookies: BTreeMap::new(),
        }
    }

    fn cookie_header(&self, url: &Url) -> String {
        let mut pairs = Vec::new();
        for ((port, name), value) in &self.cookies {
            if *port == url.port() {
                pairs.push(format!("{name}={value}"));
            }
        }
        pairs.join("; ")
    }

    /// Stores the cookies that `response` sets. An empty value deletes a cookie.
    fn store_cookies(&mut self, url: &Url, response: &reqwest::Response) {
        for cookie in response.headers().get_all("set-cookie") {
            let pair = cookie.to_str().unwrap().split(';').next().unwrap();
            let (name, value) = pair.split_once('=').unwrap();
            self.cookies
                .insert((url.port(), name.to_owned()), value.to_owned());
        }
        self.cookies.retain(|_, value| !value.is_empty());
    }

    /// Sends `request` and follows redirects. A URL on any host but 127.0.0.1, such as a client's made-up
    /// callback, is not fetched. The returned page then has that URL and status 0.
    async fn load(&mut self, mut url: Url, mut request: RequestBuilder) -> Page {
        for _ in 0..MAX_REDIRECTS {
            if url.host_str() != Some("127.0.0.1") {
                return Page {
                    url,
                    status: 0,
                    text: String::new(),
                };
            }
            let response = request
                .header("cookie", self.cookie_header(&url))
                .header("accept", "text/html")
                .send()
                .await
                .unwrap();
            self.store_cookies(&url, &response);

            let location = response
                .headers()
                .get("location")
                .map(|target| target.to_str().unwrap().to_owned());
            let status = response.status().as_u16();
            let text = response.text().await.unwrap();
            let Some(next) = location.or_else(|| meta_refresh_target(&text)) else {
                return Page { url, status, text };
            };
            url = url.join(&next).unwrap();
            request = self.http.get(url.clone());
        }
        panic!("too many redirects, the last to {url}");
    }

    pub(super) async fn get_with_headers(&mut self, url: &str, headers: &[(&str, &str)]) -> Page {
        let mut request = self.http.get(url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.load(url.parse().unwrap(), request).await
    }

    pub(super) async fn get(&mut self, url: &str) -> Page {
        self.load(url.parse().unwrap(), self.http.get(url)).await
    }

    /// Submits the form whose action contains `action`, with its prefilled values plus `fields`.
    pub(super) async fn submit(&mut self, page: &Page, action: &str, fields: &[(&str, &str)]) -> Page {
        let mut forms = page
            .text
            .split("<form")
            .skip(1)
            .map(|form| form.split("</form>").next().unwrap());
        let form = forms.find(|form| attribute(form, "action").is_some_and(|target| target.contains(action)));
        let form = form.unwrap_or_else(|| panic!("no form for `{action}` in {page:?}"));

        let mut values = BTreeMap::new();
        for input in form.split("<input").skip(1) {
            if let Some(name) = attribute(input, "name")
                && let Some(value) = attribute(input, "value")
            {
                values.insert(name, value);
            }
        }
        for &(name, value) in fields {
            values.insert(name.to_owned(), value.to_owned());
        }

        let url = page.url.join(&attribute(form, "action").unwrap()).unwrap();
        let request = self
            .http
            .post(url.clone())
            .header("origin", page.url.origin().ascii_serialization());
        self.load(url, request.form(&values)).await
    }

    /// Opens `url` and completes any sign-in, consent and device approval pages as [`super::USER`].
    pub(super) async fn sign_in(&mut self, url: &str) -> Page {
        let mut page = self.get(url).await;
        for (action, fields) in [
            (
                "/sign-in",
                [("username", super::USER), ("password", PASSWORD)].as_slice(),
            ),
            ("/consent", &[("decision", "agree")]),
            ("/device", &[("decision", "approve")]),
        ] {
            if page.text.contains(&format!("action=\"{action}\"")) {
                page = self.submit(&page, action, fields).await;
            }
        }
        page
    }
}

impl Page {
    pub(super) fn is_sign_in(&self) -> bool {
        self.text.contains("action=\"/sign-in\"")
    }
}
