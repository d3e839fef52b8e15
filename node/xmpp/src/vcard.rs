//! Names and pictures of users and groups as vCards (XEP-0054).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use roost_proto::accounts::Profile;

use crate::context::Failure;
use crate::ns;
use crate::xml::Element;

/// The card of a user or group.
pub(crate) fn card(profile: &Profile) -> Element {
    let with = |name, text: String| Element::new(ns::CARD, name).saying(text);
    let name = (!profile.name.is_empty()).then(|| with("FN", profile.name.clone()));
    let picture = (!profile.avatar.is_empty()).then(|| {
        Element::new(ns::CARD, "PHOTO")
            .holding(with("TYPE", profile.avatar_type.clone()))
            .holding(with("BINVAL", STANDARD.encode(&profile.avatar)))
    });
    Element::new(ns::CARD, "vCard")
        .holding_all(name)
        .holding_all(picture)
}

/// The name and picture of a card. Its other fields are not kept.
pub(crate) fn profile(card: &Element) -> Result<Profile, Failure> {
    let text = |element: &Element, name| element.child(ns::CARD, name).map(Element::text);
    let names = ["NICKNAME", "FN"].into_iter();
    let mut names = names.filter_map(|name| text(card, name).filter(|name| !name.is_empty()));
    let photo = card.child(ns::CARD, "PHOTO");
    let picture = photo
        .and_then(|photo| text(photo, "BINVAL"))
        .unwrap_or_default();
    let picture: String = picture.split_whitespace().collect();
    let wrong = |_| ("bad-request", "the picture is no base64".to_owned());
    let picture = STANDARD.decode(picture).map_err(wrong)?;
    let kind = photo.and_then(|photo| text(photo, "TYPE"));
    Ok(Profile {
        name: names.next().unwrap_or_default(),
        avatar_type: if picture.is_empty() {
            String::new()
        } else {
            kind.unwrap_or_else(|| "image/png".to_owned())
        },
        avatar: picture.into(),
        ..Profile::default()
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::xml;

    #[test]
    fn a_card_keeps_name_and_picture() {
        let text = "<vCard xmlns='vcard-temp'><FN>Ann Example</FN><PHOTO><TYPE>image/png</TYPE><BINVAL>iVBO\nRw==\
                    </BINVAL></PHOTO><URL>https://a.example</URL></vCard>";
        let read = profile(&xml::parse(text, 1000).unwrap()).unwrap();
        assert_eq!(read.name, "Ann Example");
        assert_eq!(
            (&read.avatar[..], &*read.avatar_type),
            (&b"\x89PNG"[..], "image/png")
        );
        assert_eq!(profile(&card(&read)), Ok(read));
        assert_eq!(profile(&card(&Profile::default())), Ok(Profile::default()));
        let broken = "<vCard xmlns='vcard-temp'><PHOTO><BINVAL>?</BINVAL></PHOTO></vCard>";
        assert!(profile(&xml::parse(broken, 1000).unwrap()).is_err());
    }
}
