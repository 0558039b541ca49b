//! The CloudEvents messages of each format.

use outbox_runtime::event::CloudEvents;
use outbox_test_support::released::{formats, read};

use super::samples::{Message, event, messages};

fn fixture(format: u16, file: &str) -> Message {
    serde_json::from_str(&read(format, file)).unwrap()
}

#[test]
fn messages_of_every_format_are_decoded_to_the_same_event() {
    for format in formats() {
        for (file, _) in messages() {
            let Message { content_type, attributes, body } = fixture(format, file);
            let decoded = CloudEvents::decode(&attributes, &content_type, body.to_string().as_bytes()).unwrap();
            assert_eq!(decoded, event(), "{file} of format {format}");
        }
    }
}

#[test]
fn messages_are_written_in_the_newest_format() {
    let newest = formats().pop().unwrap();
    for (file, written) in messages() {
        assert_eq!(written, fixture(newest, file), "{file}");
    }
}
