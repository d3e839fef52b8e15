//! File sharing for XMPP clients, which upload and download through signed URLs without logging in
//! (XEP-0363). XMPP clients see files from native clients as links (XEP-0066 and 0447), and native
//! clients see files from XMPP clients as native files.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use prost::Message as _;
use roost_base::ids::UserId;
use roost_client::Kind;
use roost_messaging::accounts::Identity;
use roost_messaging::media::{NewFile, Purpose, SignedUrl};
use roost_proto::content::Content;
use roost_proto::v1::{Envelope, File, Reference, Relation, Stanza};

use crate::context::{Failure, Xmpp, to_failure};
use crate::message_translation::Outgoing;
use crate::xml::Element;
use crate::{data_forms, element_allowlist, ns};

/// Returns the description of the upload service (XEP-0363, section 3).
pub(crate) fn service_info(bytes_max: u64) -> Element {
    let identity = Element::new(ns::DISCO_INFO, "identity")
        .with("category", "store")
        .with("type", "file");
    let bytes_max = bytes_max.to_string();
    let limits = [("FORM_TYPE", ns::UPLOAD), ("max-file-size", &bytes_max)];
    Element::new(ns::DISCO_INFO, "query")
        .with_child(identity)
        .with_child(Element::new(ns::DISCO_INFO, "feature").with("var", ns::UPLOAD))
        .with_child(data_forms::form("result", limits))
}

/// Allocates an upload slot for a new file.
pub(crate) async fn create_slot(
    xmpp: &Xmpp,
    identity: &Identity,
    request: &Element,
) -> Result<Element, Failure> {
    let media = xmpp.services.media().ok_or_else(|| {
        let reason = "the node is waiting for its cluster";
        ("resource-constraint", reason.to_owned())
    })?;
    let field = |name| request.attribute(name).unwrap_or_default();
    let size = field("size").parse().map_err(|_| {
        let reason = "the request must specify a size";
        ("bad-request", reason.to_owned())
    })?;
    let new_file = NewFile {
        size,
        media_type: field("content-type").to_owned(),
        ..NewFile::default()
    };
    // The client may display the URL without keeping a copy of the file. Unlike a native device, it
    // is therefore not treated as having released the file.
    let id = media
        .begin_signed_url_upload(identity, new_file)
        .await
        .map_err(to_failure)?;
    let url = |purpose| {
        let holder = (&identity.user, identity.device);
        let url = media.signed_url(holder, identity.user.as_str(), &id, purpose);
        let signed_path = url.path(field("filename"));
        format!("{}{signed_path}", xmpp.services.context.config.web_url())
    };
    let url_element = |name, purpose| Element::new(ns::UPLOAD, name).with("url", url(purpose));
    Ok(Element::new(ns::UPLOAD, "slot")
        .with_child(url_element("put", Purpose::Upload))
        .with_child(url_element("get", Purpose::Download)))
}

/// If a message links to one of its sender's uploads, adds the metadata that native clients need
/// and grants the recipient access to the file. If that fails, for example because the file was
/// already sent to someone else, native clients show a plain link instead.
pub(crate) async fn attach_file(
    xmpp: &Xmpp,
    identity: &Identity,
    to: &UserId,
    message: &Element,
    outgoing: Outgoing,
) -> Outgoing {
    let url_element = message.child(ns::OUT_OF_BAND, "x");
    let Some(url_element) =
        url_element.and_then(|url_element| url_element.child(ns::OUT_OF_BAND, "url"))
    else {
        return outgoing;
    };
    // An edit replaces only the text of a message.
    let relation = outgoing.relates_to.as_ref().map(Reference::relation);
    if relation.is_some_and(|relation| relation != Relation::Reply) {
        return outgoing;
    }
    // Boxed, because most messages never need this large future.
    let share_future = Box::pin(share_upload(
        xmpp,
        identity,
        to,
        message,
        url_element.text(),
    ));
    let Some(file) = share_future.await else {
        return outgoing;
    };
    let stanza = Stanza {
        file: Some(file),
        ..Stanza::decode(&outgoing.body[..]).unwrap_or_default()
    };
    Outgoing {
        body: stanza.encode_to_vec(),
        ..outgoing
    }
}

async fn share_upload(
    xmpp: &Xmpp,
    identity: &Identity,
    to: &UserId,
    message: &Element,
    url: String,
) -> Option<File> {
    let path = url.strip_prefix(&xmpp.services.context.config.web_url())?;
    let parts: Vec<&str> = path.split('/').collect();
    let ["", "files", owner, id, holder, signature, name] = parts[..] else {
        return None;
    };
    if owner != identity.user.as_str() {
        return None;
    }
    let media = xmpp.services.media()?;
    let signed_url = SignedUrl {
        owner: owner.to_owned(),
        id: id.to_owned(),
        holder: holder.to_owned(),
        signature: signature.to_owned(),
    };
    let (file, _) = media
        .resolve_signed_url(Purpose::Download, &signed_url)
        .await
        .ok()?;
    if !file.row.is_complete || media.share(identity, id, to).await.is_err() {
        return None;
    }
    let text = message.child(ns::CLIENT, "body").map(Element::text);
    Some(File {
        id: id.to_owned(),
        name: percent_decode_str(name).decode_utf8_lossy().into_owned(),
        r#type: file.row.r#type,
        size: file.row.size,
        digest: file.row.digest,
        caption: text.unwrap_or_default().replace(&url, "").trim().to_owned(),
        ..File::default()
    })
}

/// Converts a file message to the form that XMPP clients understand: a link, which they display
/// inline if it is an image. The link is issued to `holder`, the receiving device, even if the
/// sender has included their own. Returns `None` if the message needs no change.
pub(crate) fn to_link_message(
    xmpp: &Xmpp,
    holder: (&UserId, u32),
    envelope: &Envelope,
) -> Option<Envelope> {
    let content = Content::of(envelope);
    let file = content.file()?;
    let is_stanza = envelope.kind() == Kind::Stanza;
    let sent = is_stanza.then(|| Stanza::decode(envelope.body.clone()).ok());
    let sent = sent.flatten().unwrap_or_default();
    let stanza = if is_stanza && envelope.from == holder.0.as_str() {
        Stanza { file: None, ..sent }
    } else if envelope.file_id.is_empty() {
        return None;
    } else {
        let media = xmpp.services.media()?;
        let url = media.signed_url(holder, &envelope.from, &envelope.file_id, Purpose::Download);
        Stanza {
            id: sent.id,
            ..link_stanza(xmpp, file, &url)
        }
    };
    Some(Envelope {
        kind: Kind::Stanza.into(),
        body: stanza.encode_to_vec().into(),
        ..envelope.clone()
    })
}

fn link_stanza(xmpp: &Xmpp, file: &File, url: &SignedUrl) -> Stanza {
    let signed_path = url.path(&file.name);
    let url = format!("{}{signed_path}", xmpp.services.context.config.web_url());
    let out_of_band = Element::new(ns::OUT_OF_BAND, "x")
        .with_child(Element::new(ns::OUT_OF_BAND, "url").with_text(&*url));
    let file_sharing = file_sharing_element(file, &url);
    Stanza {
        // Clients display the image inline only if the body contains nothing but the URL.
        text: if file.caption.is_empty() {
            url
        } else {
            format!("{}\n{url}", file.caption)
        },
        payload: element_allowlist::pack(
            [&out_of_band, &file_sharing].into_iter(),
            element_allowlist::is_allowed_in_message,
        ),
        ..Stanza::default()
    }
}

/// Describes a linked file (XEP-0447). XEP-0385 is not used, because Converse.js mistakes its
/// element for a mention.
fn file_sharing_element(file: &File, url: &str) -> Element {
    let field = |name, text: &str| Element::new(ns::FILE, name).with_text(text);
    let hash = Element::new(ns::HASHES, "hash")
        .with("algo", "sha-256")
        .with_text(STANDARD.encode(&file.digest));
    let metadata = Element::new(ns::FILE, "file")
        .with_child(field("media-type", &file.r#type))
        .with_child(field("name", &file.name))
        .with_child(field("size", &file.size.to_string()))
        .with_child(hash);
    let source = Element::new(ns::URL_DATA, "url-data").with("target", url);
    Element::new(ns::FILE_SHARING, "file-sharing")
        .with("disposition", "inline")
        .with_child(metadata)
        .with_child(Element::new(ns::FILE_SHARING, "sources").with_child(source))
}
