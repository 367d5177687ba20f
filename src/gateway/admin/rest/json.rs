//! Decodes requests from the JSON form that [`warren_api::json`] describes.
//!
//! Requests are checked against their descriptors before they are decoded, so that every error
//! names the field. Errors never repeat a value from the request, because it could be a secret.

use std::collections::BTreeMap;

use prost_reflect::{DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value};
use warren_api::{enum_names::json_name, time};
use warren_problem::Problem;

use super::operations::{FieldBehavior, has_behavior, request_fields};
use crate::validate;

/// The largest integer in a request. Some languages have no unsigned 64-bit type.
pub(super) const MAX_INTEGER: u64 = i64::MAX as u64;
pub(crate) const TIMESTAMP: &str = "google.protobuf.Timestamp";
pub(crate) const DURATION: &str = "google.protobuf.Duration";

/// Decodes a request. Omitted fields get their default values.
///
/// # Errors
/// Fails on the first field that is unknown, is null, has the wrong type or is out of range.
pub(crate) fn decode_request(
    kind: &MessageDescriptor,
    mut fields: Map<String, Value>,
) -> Result<DynamicMessage, Problem> {
    check_message(kind, &mut fields, "")?;
    DynamicMessage::deserialize(kind.clone(), Value::Object(fields))
        .map_err(|_| Problem::invalid("failed to decode the request"))
}

/// Validates every field and rewrites it to the standard protobuf JSON mapping. `prefix` is the
/// message's path for use in errors, such as `postgres.`, and is empty at the top level.
fn check_message(
    kind: &MessageDescriptor,
    fields: &mut Map<String, Value>,
    prefix: &str,
) -> Result<(), Problem> {
    for (name, value) in &mut *fields {
        let path = format!("{prefix}{name}");
        let field = kind
            .get_field_by_name(name)
            .ok_or_else(|| unknown_name_error(kind, name, &path, "field"))?;
        if has_behavior(&field, FieldBehavior::OutputOnly) {
            return Err(Problem::invalid_field(
                &path,
                "is read-only; omit the field",
            ));
        }
        check_field(&field, value, &path)?;
    }

    for oneof in kind.oneofs() {
        let mut present = oneof
            .fields()
            .filter(|field| fields.contains_key(field.name()));
        if let (Some(first), Some(second)) = (present.next(), present.next()) {
            let message = format!("cannot be combined with `{prefix}{}`", first.name());
            return Err(Problem::invalid_field(
                &format!("{prefix}{}", second.name()),
                message,
            ));
        }
    }

    Ok(())
}

fn check_field(field: &FieldDescriptor, value: &mut Value, path: &str) -> Result<(), Problem> {
    match value {
        // In a JSON merge patch, null deletes a value. Here it would silently change nothing.
        Value::Null => Err(Problem::invalid_field(
            path,
            "must not be null; omit the field instead",
        )),
        // Every map in the API has string values, which a test checks.
        Value::Object(entries) if field.is_map() => {
            entries.iter_mut().try_for_each(|(key, value)| {
                check_value(&Kind::String, value, &format!("{path}.{key}"))
            })
        }
        Value::Array(items) if field.is_list() => {
            let mut items = items.iter_mut().enumerate();
            items.try_for_each(|(index, item)| {
                check_value(&field.kind(), item, &format!("{path}[{index}]"))
            })
        }
        other if field.is_list() => Err(wrong_type_error(path, "an array", other)),
        value => check_value(&field.kind(), value, path),
    }
}

fn check_value(kind: &Kind, value: &mut Value, path: &str) -> Result<(), Problem> {
    match (kind, value) {
        (Kind::String, Value::String(_))
        | (Kind::Bool, Value::Bool(_))
        | (Kind::Double | Kind::Float, Value::Number(_)) => Ok(()),
        (Kind::String, other) => Err(wrong_type_error(path, "a string", other)),
        (Kind::Bool, other) => Err(wrong_type_error(path, "true or false", other)),
        (Kind::Double | Kind::Float, other) => Err(wrong_type_error(path, "a number", other)),
        (Kind::Enum(kind), value) => check_enum(kind, value, path),
        (Kind::Message(kind), value) if kind.full_name() == TIMESTAMP => {
            let expected = "expected an RFC 3339 timestamp such as \"2027-01-31T08:00:00Z\"";
            let at = parse_well_known_type(kind, value)
                .ok_or_else(|| Problem::invalid_field(path, expected))?;
            validate::timestamp_millis(path, Some(at)).map(drop)
        }
        (Kind::Message(kind), value) if kind.full_name() == DURATION => {
            match parse_well_known_type(kind, value) {
                Some(time::Duration {
                    seconds: 0..,
                    nanos: 0..,
                }) => Ok(()),
                Some(_) => Err(Problem::invalid_field(path, "must not be negative")),
                None => Err(Problem::invalid_field(
                    path,
                    "expected a duration in seconds such as \"900s\"",
                )),
            }
        }
        (Kind::Message(kind), Value::Object(fields)) => {
            check_message(kind, fields, &format!("{path}."))
        }
        (Kind::Message(_), other) => Err(wrong_type_error(path, "an object", other)),
        (Kind::Uint32, value) => check_integer(value, u32::MAX.into(), path),
        // The only other type in the API is uint64, which a test checks.
        (_, value) => check_integer(value, MAX_INTEGER, path),
    }
}

fn check_enum(kind: &EnumDescriptor, value: &mut Value, path: &str) -> Result<(), Problem> {
    // The zero value means "not set", so accepting it would silently apply the default.
    let name = kind
        .values()
        .skip(1)
        .map(|candidate| candidate.name().to_owned())
        .find(|name| *value == **name || *value == json_name(kind.name(), name));
    let Some(name) = name else {
        let message = format!("expected one of: {}", enum_names(kind).join(", "));
        return Err(Problem::invalid_field(path, message));
    };

    *value = name.into();
    Ok(())
}

fn check_integer(value: &mut Value, max: u64, path: &str) -> Result<(), Problem> {
    let number = match &*value {
        // JSON does not distinguish 5.0 from 5.
        Value::Number(number) => number.as_u64().or_else(|| {
            number
                .as_f64()
                .filter(|float| *float >= 0.0 && float.fract() == 0.0)
                .map(|float| float as u64)
        }),
        // Protobuf libraries encode 64-bit integers as strings.
        Value::String(text) if max == MAX_INTEGER => text.parse().ok(),
        other => return Err(wrong_type_error(path, "an integer", other)),
    };

    *value = match number {
        Some(number) if number <= max => number.into(),
        Some(_) => {
            return Err(Problem::invalid_field(
                path,
                format!("must be at most {max}"),
            ));
        }
        None => {
            return Err(Problem::invalid_field(
                path,
                "expected a non-negative integer",
            ));
        }
    };
    Ok(())
}

/// Parses a timestamp or a duration.
fn parse_well_known_type<T: prost::Message + Default>(
    kind: &MessageDescriptor,
    value: &Value,
) -> Option<T> {
    DynamicMessage::deserialize(kind.clone(), value)
        .ok()?
        .transcode_to()
        .ok()
}

fn wrong_type_error(path: &str, expected: &str, value: &Value) -> Problem {
    Problem::invalid_field(
        path,
        format!("expected {expected}, got {}", type_name(value)),
    )
}

pub(super) const fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}

/// The error for a field that the message lacks. It suggests the closest valid name, or lists them
/// all.
fn unknown_name_error(kind: &MessageDescriptor, name: &str, path: &str, noun: &str) -> Problem {
    /// How many leading characters of an unknown name are compared with the valid names. This
    /// bounds the work for a huge name.
    const COMPARED_CHARS: usize = 64;
    const MIN_SIMILARITY: f64 = 0.6;

    let name = name
        .chars()
        .take(COMPARED_CHARS)
        .collect::<String>()
        .to_lowercase();
    let valid: Vec<_> = request_fields(kind)
        .map(|field| field.name().to_owned())
        .collect();

    let scored = valid
        .iter()
        .map(|valid| (strsim::normalized_damerau_levenshtein(&name, valid), valid));
    let hint = match scored.max_by(|(a, _), (b, _)| a.total_cmp(b)) {
        Some((similarity, nearest)) if similarity >= MIN_SIMILARITY => {
            format!("did you mean `{nearest}`?")
        }
        Some(_) => format!("expected one of: {}", valid.join(", ")),
        None => format!("this operation has no {noun}s"),
    };
    Problem::invalid_field(path, format!("unknown {noun}; {hint}"))
}

/// The JSON names of an enum's values, without the zero value, which means "not set".
pub(crate) fn enum_names(kind: &EnumDescriptor) -> Vec<String> {
    kind.values()
        .skip(1)
        .map(|value| json_name(kind.name(), value.name()))
        .collect()
}

/// Converts a query such as `group=site&page_size=5` to the fields for [`decode_request`].
pub(super) fn parse_query(
    kind: &MessageDescriptor,
    query: &str,
) -> Result<Map<String, Value>, Problem> {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for (name, text) in form_urlencoded::parse(query.as_bytes()) {
        by_name
            .entry(name.into_owned())
            .or_default()
            .push(text.into_owned());
    }
    by_name
        .into_iter()
        .map(|(name, texts)| parse_parameter(kind, &name, &texts).map(|value| (name, value)))
        .collect()
}

/// Converts the values of one query parameter to the JSON type of its field.
fn parse_parameter(
    kind: &MessageDescriptor,
    name: &str,
    texts: &[String],
) -> Result<Value, Problem> {
    let field = kind
        .get_field_by_name(name)
        .ok_or_else(|| unknown_name_error(kind, name, name, "parameter"))?;

    match texts {
        _ if field.is_list() => texts
            .iter()
            .map(|text| parse_parameter_value(&field, text))
            .collect(),
        [text] => parse_parameter_value(&field, text),
        _ => Err(Problem::invalid_field(name, "must not be repeated")),
    }
}

fn parse_parameter_value(field: &FieldDescriptor, text: &str) -> Result<Value, Problem> {
    let name = field.name();
    match field.kind() {
        Kind::Bool => text
            .parse()
            .map(Value::Bool)
            .map_err(|_| Problem::invalid_field(name, "expected true or false")),
        Kind::Uint32 | Kind::Uint64 => text
            .parse()
            .map(Value::Number)
            .map_err(|_| Problem::invalid_field(name, "expected a non-negative integer")),
        // An unescaped `+` in a UTC offset is decoded as a space.
        Kind::Message(kind) if kind.full_name() == TIMESTAMP => Ok(text.replace(' ', "+").into()),
        _ => Ok(text.into()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::operations, *};

    fn input_descriptor(name: &str) -> MessageDescriptor {
        operations::list_all()
            .into_iter()
            .find(|call| call.name == name)
            .unwrap()
            .input
    }

    fn to_json(message: &DynamicMessage) -> Value {
        serde_json::to_value(warren_api::json::Json(message)).unwrap()
    }

    fn fields(value: Value) -> Map<String, Value> {
        value.as_object().unwrap().clone()
    }

    #[test]
    fn fields_round_trip_with_proto_names() {
        let kind = input_descriptor("Agents/SetAdminState");
        let input_json = json!({
            "agent": "a1",
            "admin_state": "draining",
            "force": true,
            "close_quiet": true,
            "reset_busy": false,
        });
        let message = decode_request(&kind, fields(input_json.clone())).unwrap();
        assert_eq!(
            message
                .get_field_by_name("admin_state")
                .unwrap()
                .as_enum_number(),
            Some(2)
        );
        assert_eq!(to_json(&message), input_json);
        let long = decode_request(
            &kind,
            fields(json!({ "admin_state": "ADMIN_STATE_DRAINING" })),
        )
        .unwrap();
        assert_eq!(
            to_json(&long),
            json!({
                "agent": "",
                "admin_state": "draining",
                "force": false,
                "close_quiet": false,
                "reset_busy": false,
            })
        );
        for invalid in [
            json!({ "agnet": "a1" }),
            json!({ "admin_state": "resting" }),
            json!({ "force": 7 }),
            json!({ "force": null }),
            json!({ "admin_state": u64::MAX }),
        ] {
            let error = decode_request(&kind, fields(invalid)).unwrap_err();
            assert_eq!(error.reason, "invalid", "{error}");
        }
    }

    #[test]
    fn output_only_fields_are_rejected_and_never_suggested() {
        let kind = input_descriptor("Resources/Update");
        let error = decode_request(&kind, fields(json!({ "auth": "token" }))).unwrap_err();
        assert_eq!(error.message, "auth: is read-only; omit the field");
        let error = decode_request(&kind, fields(json!({ "healthy_agent": 1 }))).unwrap_err();
        assert!(!error.message.contains("healthy_agents"), "{error}");
    }

    #[test]
    fn query_parameters_get_their_field_types() {
        let kind = input_descriptor("Sessions/List");
        let read = |text| {
            parse_query(&kind, text)
                .map(Value::Object)
                .map_err(|error| error.message)
        };
        let expected = json!({ "group": "a/b c", "page_size": 5, "failed": true });
        assert_eq!(read("group=a%2Fb+c&page_size=5&failed=true"), Ok(expected));
        assert_eq!(read(""), Ok(json!({})));
        assert_eq!(
            read("since_time=2027-01-31T09:00:00+01:00"),
            Ok(json!({ "since_time": "2027-01-31T09:00:00+01:00" }))
        );
        for invalid in [
            "page_size=many",
            "failed=1",
            "page_size=1&page_size=2",
            "colour=red",
        ] {
            assert!(read(invalid).is_err(), "{invalid}");
        }
        let error = parse_query(&input_descriptor("Notifications/List"), "a=1").unwrap_err();
        assert_eq!(
            error.message,
            "a: unknown parameter; this operation has no parameters"
        );
    }
}
