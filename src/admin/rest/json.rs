//! Messages as JSON: fields by their names in `proto/admin.proto`, numbers as numbers, and the words of an enum without
//! its name in front.

use std::collections::BTreeMap;

use prost_reflect::{
    DeserializeOptions, DynamicMessage, EnumDescriptor, Kind, MessageDescriptor, ReflectMessage,
    SerializeOptions,
};
use serde_json::{Map, Value};

use crate::error::Problem;

/// The highest number in a request: not every language has higher ones.
pub(super) const NUMBER_MAX: u64 = i64::MAX as u64;

/// Fields that are not named have their defaults. Unknown ones are an error.
pub(super) fn read(kind: &MessageDescriptor, fields: Map<String, Value>) -> Result<DynamicMessage, Problem> {
    // In a JSON merge patch, null removes a value. Here it would change nothing.
    if let Some((name, _)) = fields.iter().find(|(_, value)| value.is_null()) {
        return Err(Problem::invalid(format!("`{name}` is null: leave it out, or give it an empty value")));
    }
    if let Some((name, _)) =
        fields.iter().find(|(_, value)| value.as_u64().is_some_and(|value| value > NUMBER_MAX))
    {
        return Err(Problem::invalid(format!("`{name}` is more than {NUMBER_MAX}")));
    }
    let mut value = Value::Object(fields);
    rename(&mut value, kind, long);
    let options = DeserializeOptions::new().deny_unknown_fields(true);
    DynamicMessage::deserialize_with_options(kind.clone(), value, &options).map_err(Problem::invalid)
}

pub(super) fn write(message: &DynamicMessage) -> Result<Vec<u8>, serde_json::Error> {
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .stringify_64_bit_integers(false)
        .skip_default_fields(false);
    // The long lists have no words to change, and need no tree in between.
    if !has_enum(&message.descriptor()) {
        let mut text = serde_json::Serializer::new(Vec::new());
        message.serialize_with_options(&mut text, &options)?;
        return Ok(text.into_inner());
    }
    let mut value = message.serialize_with_options(serde_json::value::Serializer, &options)?;
    rename(&mut value, &message.descriptor(), short);
    serde_json::to_vec(&value)
}

/// No message of the API contains itself.
fn has_enum(kind: &MessageDescriptor) -> bool {
    kind.fields().any(|field| match field.kind() {
        Kind::Enum(_) => true,
        Kind::Message(inner) => has_enum(&inner),
        _ => false,
    })
}

/// The fields in a query such as `group=site&page_size=5`.
pub(super) fn query(kind: &MessageDescriptor, query: &str) -> Result<Map<String, Value>, Problem> {
    let mut named = BTreeMap::<_, Vec<_>>::new();
    for (name, text) in form_urlencoded::parse(query.as_bytes()) {
        named.entry(name.into_owned()).or_default().push(text.into_owned());
    }
    let fields = named.into_iter().map(|(name, texts)| {
        let texts: Vec<_> = texts.iter().map(String::as_str).collect();
        Ok((name.clone(), parameter(kind, &name, &texts)?))
    });
    fields.collect()
}

/// A field that came as text, once or several times.
pub(super) fn parameter(kind: &MessageDescriptor, name: &str, texts: &[&str]) -> Result<Value, Problem> {
    let Some(field) = kind.get_field_by_name(name) else {
        let known: Vec<_> = kind.fields().map(|field| field.name().to_owned()).collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        return Err(Problem::invalid(format!("there is no parameter `{name}` here, known are: {known}")));
    };
    let read = |text: &&str| {
        let value = match field.kind() {
            Kind::String | Kind::Enum(_) | Kind::Message(_) => Some(Value::from(*text)),
            Kind::Bool => text.parse().ok().map(Value::Bool),
            _ => text.parse().ok().map(Value::Number),
        };
        value.ok_or_else(|| Problem::invalid(format!("`{name}` cannot be `{text}`")))
    };
    match texts {
        _ if field.is_list() => texts.iter().map(read).collect(),
        [text] => read(text),
        _ => Err(Problem::invalid(format!("`{name}` may be given once"))),
    }
}

fn rename(value: &mut Value, kind: &MessageDescriptor, name: fn(&EnumDescriptor, &str) -> String) {
    let Value::Object(fields) = value else { return };
    for (key, value) in fields {
        match (kind.get_field_by_name(key).map(|field| field.kind()), value) {
            (Some(Kind::Enum(kind)), Value::String(word)) => *word = name(&kind, word),
            (Some(Kind::Message(kind)), Value::Array(all)) => {
                all.iter_mut().for_each(|value| rename(value, &kind, name));
            }
            (Some(Kind::Message(kind)), value) => rename(value, &kind, name),
            _ => {}
        }
    }
}

/// `ADMIN_STATE_DRAINING` as `draining`.
pub(super) fn short(kind: &EnumDescriptor, word: &str) -> String {
    warren_wire::enums::json_name(kind.name(), word)
}

fn long(kind: &EnumDescriptor, word: &str) -> String {
    if kind.get_value_by_name(word).is_some() {
        return word.to_owned();
    }
    kind.values()
        .find(|value| short(kind, value.name()) == word)
        .map_or_else(|| word.to_owned(), |value| value.name().to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::calls, *};

    fn input(name: &str) -> MessageDescriptor {
        calls::all().into_iter().find(|call| call.name == name).unwrap().input
    }

    fn written(message: &DynamicMessage) -> Value {
        serde_json::from_slice(&write(message).unwrap()).unwrap()
    }

    fn fields(value: Value) -> Map<String, Value> {
        value.as_object().unwrap().clone()
    }

    #[test]
    fn fields_read_back_by_their_own_names() {
        let kind = input("Agents/SetAdminState");
        let said = json!({ "agent": "a1", "admin_state": "draining", "force": true });
        let message = read(&kind, fields(said.clone())).unwrap();
        assert_eq!(message.get_field_by_name("admin_state").unwrap().as_enum_number(), Some(2));
        assert_eq!(written(&message), said);
        let long = read(&kind, fields(json!({ "admin_state": "ADMIN_STATE_DRAINING" }))).unwrap();
        assert_eq!(written(&long), json!({ "agent": "", "admin_state": "draining", "force": false }));
        for wrong in [
            json!({ "agnet": "a1" }),
            json!({ "admin_state": "resting" }),
            json!({ "force": 7 }),
            json!({ "force": null }),
            json!({ "admin_state": u64::MAX }),
        ] {
            let error = read(&kind, fields(wrong)).unwrap_err();
            assert_eq!(error.reason, "invalid", "{error}");
        }
    }

    #[test]
    fn a_query_has_the_types_of_its_fields() {
        let kind = input("Sessions/List");
        let read = |text| query(&kind, text).map(Value::Object).map_err(|error| error.message);
        let expected = json!({ "group": "a/b c", "page_size": 5, "failed": true });
        assert_eq!(read("group=a%2Fb+c&page_size=5&failed=true"), Ok(expected));
        assert_eq!(read(""), Ok(json!({})));
        for wrong in ["page_size=many", "failed=1", "page_size=1&page_size=2", "colour=red"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
        let error = query(&input("Notifications/List"), "a=1").unwrap_err();
        assert_eq!(error.message, "there is no parameter `a` here, known are: none");
    }
}
