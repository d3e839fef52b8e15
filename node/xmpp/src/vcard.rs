//! Converts the names and avatars of users and groups to and from vCards (XEP-0054).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use roost_proto::accounts::Profile;

use crate::context::{Failure, fail};
use crate::ns;
use crate::xml::Element;

/// Builds the vCard of a user or group.
pub(crate) fn to_vcard(profile: &Profile) -> Element {
    let field = |name, text: String| Element::new(ns::VCARD, name).with_text(text);
    let name = (!profile.name.is_empty()).then(|| field("FN", profile.name.clone()));
    let avatar = (!profile.avatar.is_empty()).then(|| {
        Element::new(ns::VCARD, "PHOTO")
            .with_child(field("TYPE", profile.avatar_type.clone()))
            .with_child(field("BINVAL", STANDARD.encode(&profile.avatar)))
    });
    Element::new(ns::VCARD, "vCard")
        .with_children(name)
        .with_children(avatar)
}

/// Extracts the name and avatar from a vCard. Fails if any other field has content.
pub(crate) fn parse_vcard(vcard: &Element) -> Result<Profile, Failure> {
    if let Some(field) = unsupported_field(vcard) {
        let reason = format!("a profile has only a name and a photo, but no {field}");
        return fail("not-acceptable", reason);
    }
    let text = |element: &Element, name| element.child(ns::VCARD, name).map(Element::text);
    let names = ["NICKNAME", "FN"].into_iter();
    let mut names = names.filter_map(|name| text(vcard, name).filter(|name| !name.is_empty()));
    let name = names.next().unwrap_or_default();
    if names.any(|other| other != name) {
        return fail(
            "not-acceptable",
            "the name and the nickname must be the same",
        );
    }
    let photo = vcard.child(ns::VCARD, "PHOTO");
    let avatar = photo
        .and_then(|photo| text(photo, "BINVAL"))
        .unwrap_or_default();
    let avatar: String = avatar.split_whitespace().collect();
    let invalid = |_| ("bad-request", "the avatar is not valid base64".to_owned());
    let avatar = STANDARD.decode(avatar).map_err(invalid)?;
    let media_type = photo.and_then(|photo| text(photo, "TYPE"));
    Ok(Profile {
        name,
        avatar_type: if avatar.is_empty() {
            String::new()
        } else {
            media_type.unwrap_or_else(|| "image/png".to_owned())
        },
        avatar: avatar.into(),
        ..Profile::default()
    })
}

/// Returns the name of the first element with text that a profile cannot store.
fn unsupported_field(element: &Element) -> Option<&str> {
    const KNOWN: [&str; 6] = ["FN", "NICKNAME", "TYPE", "BINVAL", "VERSION", "PRODID"];
    element.children().find_map(|child| {
        let is_lost = !KNOWN.contains(&child.name()) && !child.text().trim().is_empty();
        is_lost
            .then(|| child.name())
            .or_else(|| unsupported_field(child))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::xml;

    #[test]
    fn vcard_round_trips_name_and_avatar() {
        let text = "<vCard xmlns='vcard-temp'><FN>Ann Example</FN><PHOTO><TYPE>image/png</TYPE>\
             <BINVAL>iVBO\nRw==</BINVAL></PHOTO><URL/></vCard>";
        let parsed = parse_vcard(&xml::parse(text, 1000).unwrap()).unwrap();
        assert_eq!(parsed.name, "Ann Example");
        assert_eq!(
            (&parsed.avatar[..], &*parsed.avatar_type),
            (&b"\x89PNG"[..], "image/png")
        );
        assert_eq!(parse_vcard(&to_vcard(&parsed)), Ok(parsed));
        assert_eq!(
            parse_vcard(&to_vcard(&Profile::default())),
            Ok(Profile::default())
        );
        let malformed = "<vCard xmlns='vcard-temp'><PHOTO><BINVAL>?</BINVAL></PHOTO></vCard>";
        assert!(parse_vcard(&xml::parse(malformed, 1000).unwrap()).is_err());
    }
}
