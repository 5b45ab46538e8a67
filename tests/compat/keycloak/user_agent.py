"""A minimal browser for the sign-in and consent pages of Keycloak and of Aegis."""

import http.client
import json
from dataclasses import dataclass, field
from html.parser import HTMLParser
from urllib.parse import urlencode, urljoin, urlsplit

PASSWORD = "seven blue kettles sing"
MAX_STEPS = 10


@dataclass
class Response:
    status: int
    headers: http.client.HTTPMessage
    text: str

    def json(self):
        return json.loads(self.text)


class Server:
    """One connection. Every request goes there, whichever host its URL names, as after a change in DNS."""

    def __init__(self, url):
        self.url = url
        address = urlsplit(url)
        is_secure = address.scheme == "https"
        connection_type = http.client.HTTPSConnection if is_secure else http.client.HTTPConnection
        self.connection = connection_type(address.netloc)

    def send(self, url, form=None, headers=None):
        """Sends a POST request if there is a form, and otherwise a GET request."""
        target = urlsplit(url)._replace(scheme="", netloc="").geturl()
        headers = dict(headers or {})
        if form is None:
            self.connection.request("GET", target, headers=headers)
        else:
            headers["Content-Type"] = "application/x-www-form-urlencoded"
            self.connection.request("POST", target, urlencode(form), headers)
        reply = self.connection.getresponse()
        response = Response(reply.status, reply.headers, reply.read().decode())
        if response.status == 429 or response.status >= 500:
            raise RuntimeError(f"{url} failed with status {response.status}: {response.text}")
        return response


@dataclass
class Form:
    action: str
    fields: dict = field(default_factory=dict)


class Page(HTMLParser):
    """The forms of an HTML page, and the target of its meta refresh."""

    def __init__(self, html):
        super().__init__()
        self.forms = []
        self.refresh_target = None
        self.feed(html)

    def handle_starttag(self, tag, attrs):
        attributes = dict(attrs)
        if tag == "form":
            self.forms.append(Form(attributes["action"]))
        elif tag in ("input", "button") and "name" in attributes and self.forms:
            # Of several buttons, the first one agrees.
            if attributes["name"] != "cancel":
                self.forms[-1].fields.setdefault(attributes["name"], attributes.get("value") or "")
        elif tag == "meta" and attributes.get("http-equiv") == "refresh":
            self.refresh_target = attributes["content"].partition("url=")[2]

    def form_with(self, *names):
        matches = (form for form in self.forms if any(name in form.fields for name in names))
        return next(matches, None)


class UserAgent:
    """The browser of one user, who enters the password at most once and agrees to every consent page."""

    def __init__(self, server, username):
        self.server = server
        self.username = username
        self.cookies = {}
        self.has_entered_password = False

    def send(self, url, form=None):
        headers = {"Accept": "text/html", "Cookie": "; ".join(self.cookies.values())}
        if form is not None:
            headers["Origin"] = self.server.url
        response = self.server.send(url, form, headers)
        for cookie in response.headers.get_all("Set-Cookie", []):
            pair = cookie.partition(";")[0]
            name, _, value = pair.partition("=")
            if value:
                self.cookies[name] = pair
            else:
                self.cookies.pop(name, None)
        return response

    def authorize(self, url, redirect_uri):
        """Opens `url`. Returns the URL at which the browser returns to the client, or None if it does not."""
        response = self.send(url)
        for _ in range(MAX_STEPS):
            page = Page(response.text)
            target = response.headers.get("Location") or page.refresh_target
            if target and target.startswith(redirect_uri):
                return target
            form = None if target else self.fill_in(page)
            if not target and not form:
                return None
            url = urljoin(url, target or form.action)
            response = self.send(url, form and form.fields)
        raise RuntimeError(f"too many redirects, the last to {url}")

    def fill_in(self, page):
        """Returns the completed sign-in or consent form of `page`, if there is one to submit."""
        sign_in = page.form_with("password")
        if not sign_in:
            return page.form_with("accept", "decision")
        if self.has_entered_password:
            return None
        self.has_entered_password = True
        sign_in.fields.update(username=self.username, password=PASSWORD)
        return sign_in
