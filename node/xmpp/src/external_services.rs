//! Lists the STUN and TURN servers for calls between XMPP apps (XEP-0215).

use std::time::{Duration, UNIX_EPOCH};

use roost_base::config::IceUrl;
use roost_proto::accounts::CallServers;

use crate::ns;
use crate::xml::Element;

/// Returns the response to a `<services/>` request (section 3.1 and 3.2), or to a `<credentials/>`
/// request for one server (section 3.3), which is `None` if there is no such server.
pub(crate) fn response(request: &Element, servers: &CallServers) -> Option<Element> {
    let filter = request.child(ns::EXTERNAL_SERVICES, "service");
    let matches = |name, value: &str| {
        let wanted = filter.unwrap_or(request).attribute(name);
        wanted.is_none_or(|wanted| wanted == value)
    };
    let expires = UNIX_EPOCH + Duration::from_millis(servers.expires_ms);
    let expires = humantime::format_rfc3339_seconds(expires).to_string();
    let to_element = |url: IceUrl| {
        let service = Element::new(ns::EXTERNAL_SERVICES, "service")
            .with("type", url.scheme)
            .with("host", &url.host)
            .with("port", url.port.to_string())
            .with("transport", url.transport);
        if !url.is_relay() {
            return service;
        }
        service
            .with("restricted", "1")
            .with("username", &servers.username)
            .with("password", &servers.credential)
            .with("expires", &expires)
    };
    let urls = servers.urls.iter().filter_map(|url| IceUrl::parse(url));
    let urls = urls.filter(|url| matches("type", url.scheme) && matches("host", &url.host));
    let services = Vec::from_iter(urls.map(to_element));
    let name = match request.name() {
        "credentials" if services.is_empty() => return None,
        "credentials" => "credentials",
        _ => "services",
    };
    Some(Element::new(ns::EXTERNAL_SERVICES, name).with_children(services))
}
