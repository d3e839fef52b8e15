//! Converts topic options to and from data forms.

use roost_proto::storage::{Access, TopicOptions};
use roost_state::shard::ITEMS_MAX;

use crate::context::Failure;
use crate::data_forms;
use crate::xml::Element;

const ACCESS_MODEL: &str = "pubsub#access_model";
const MAX_ITEMS_FIELD: &str = "pubsub#max_items";
const SEND_LAST_ITEM: &str = "pubsub#send_last_published_item";

/// Options that all topics share. Any other option is off.
const FIXED_OPTIONS: [(&str, &str); 7] = [
    ("pubsub#deliver_notifications", "1"),
    ("pubsub#deliver_payloads", "1"),
    ("pubsub#notification_type", "headline"),
    ("pubsub#notify_delete", "1"),
    ("pubsub#notify_retract", "1"),
    ("pubsub#persist_items", "1"),
    ("pubsub#publish_model", "publishers"),
];

/// Applies the fields of a form to `options` (XEP-0060, section 16.4.4).
pub(super) fn parse_options(
    form: &Element,
    mut options: TopicOptions,
) -> Result<TopicOptions, Failure> {
    for (name, value) in data_forms::fields(form) {
        match name {
            ACCESS_MODEL => {
                options.access = match &*value {
                    "open" => Access::Public,
                    "presence" => Access::Contacts,
                    "whitelist" => Access::Owner,
                    _ => {
                        let reason = "the access model must be open, presence or whitelist";
                        return Err(("not-acceptable", reason.to_owned()));
                    }
                }
                .into();
            }
            MAX_ITEMS_FIELD if value == "max" => options.items_max = ITEMS_MAX,
            MAX_ITEMS_FIELD if let Ok(count @ 1..=ITEMS_MAX) = value.parse() => {
                options.items_max = count;
            }
            SEND_LAST_ITEM if ["never", "on_sub_and_presence"].contains(&&*value) => {
                options.skips_last_item_on_connect = value == "never";
            }
            _ => data_forms::check_fixed(name, &value, &FIXED_OPTIONS)?,
        }
    }
    Ok(options)
}

/// Builds the configuration form for a topic's options.
pub(super) fn form(options: TopicOptions) -> Element {
    let access = match options.access() {
        Access::Public => "open",
        Access::Contacts => "presence",
        Access::Owner | Access::Unspecified => "whitelist",
    };
    let send_last = if options.skips_last_item_on_connect {
        "never"
    } else {
        "on_sub_and_presence"
    };
    let items_max = options.items_max.to_string();
    let fields = [
        ("FORM_TYPE", "http://jabber.org/protocol/pubsub#node_config"),
        (ACCESS_MODEL, access),
        (MAX_ITEMS_FIELD, &items_max),
        (SEND_LAST_ITEM, send_last),
        ("pubsub#persist_items", "1"),
    ];
    data_forms::form("form", fields)
}
