//! Translates `command_line_scripts` profiles into command sets.

use serde_json::{Map, Value, json};

use super::Translator;
use crate::commands::import::{
    credentials::PLACEHOLDER,
    plan::{AgentOs, UniqueNames},
    source::{ImportError, SourceNode},
};

/// The agent's limits for `timeout` and `max_concurrency`.
const MAX_TIMEOUT_SECS: u64 = 3_600;
const MAX_CONCURRENCY: u64 = 1_000;
/// Programs that interpret their arguments as code.
const SHELLS: [&str; 11] = [
    "sh",
    "bash",
    "dash",
    "ksh",
    "zsh",
    "csh",
    "cmd",
    "powershell",
    "pwsh",
    "ssh",
    "su",
];

struct ScriptParameter<'a> {
    node: &'a SourceNode,
    name: &'a str,
    /// The quotation mark to put around the value, if any.
    quote: &'a str,
    is_optional: bool,
    choices: Vec<&'a str>,
}

/// One argument, split at its Mustache variables.
struct ScriptArgument<'a> {
    node: &'a SourceNode,
    parts: Vec<ArgumentPart<'a>>,
    /// The parameter without which the argument is omitted.
    condition: Option<&'a str>,
}

enum ArgumentPart<'a> {
    Literal(&'a str),
    Parameter(&'a ScriptParameter<'a>),
}

pub(super) fn command_set(
    translator: &mut Translator,
    profile: &SourceNode,
) -> Result<(), ImportError> {
    let mut limits = json!({});
    if let Some(seconds) = read_limit(translator, profile, "timeout", MAX_TIMEOUT_SECS)? {
        limits["timeout"] = json!(format!("{seconds}s"));
    }
    if let Some(count) = read_limit(translator, profile, "concurrency_limit", MAX_CONCURRENCY)? {
        limits["max_concurrency"] = json!(count);
        translator.note(
            profile,
            "the concurrency limit now applies to each command separately",
        );
    }
    let mut commands = Map::new();
    let mut names = UniqueNames::default();
    // The MCP endpoint has this name.
    names.allocate(profile, "mcp")?;
    for script in profile.require("scripts")?.entries()? {
        translator.attempt(script, |translator, script| {
            let command = translate_script(translator, script, limits.clone())?;
            let name = names.allocate(script, &script.label)?;
            if name.as_str() != script.key {
                translator.note(script, format_args!("the command is named {name}"));
            }
            commands.insert(name.to_string(), command);
            Ok(())
        });
    }
    if commands.is_empty() {
        translator
            .plan
            .untranslated
            .push(profile.finding("skipped: no script was translated"));
        return Ok(());
    }
    let name = translator.name_for(profile)?;
    translator.plan.add_resource(
        profile,
        name.clone(),
        "commands",
        &[],
        json!({"commands": {"name": name}}),
    )?;
    translator.plan.agent["commands"][name.as_str()] = Value::Object(commands);
    Ok(())
}

fn read_limit(
    translator: &mut Translator,
    profile: &SourceNode,
    key: &str,
    max: u64,
) -> Result<Option<u64>, ImportError> {
    let Some(node) = profile.get(key) else {
        return Ok(None);
    };
    let value = node.text()?.parse::<u64>().ok().filter(|value| *value > 0);
    let value = value.ok_or_else(|| node.malformed("expected a positive integer"))?;
    if value > max {
        translator.note(node, format_args!("reduced to Warren's maximum of {max}"));
    }
    Ok(Some(value.min(max)))
}

fn translate_script(
    translator: &mut Translator,
    script: &SourceNode,
    mut command: Value,
) -> Result<Value, ImportError> {
    let parameters = script
        .get("parameters")
        .map(SourceNode::items)
        .unwrap_or_default();
    let parameters = parameters
        .into_iter()
        .map(|node| read_parameter(translator, node));
    let parameters = parameters.collect::<Result<Vec<_>, _>>()?;
    let node = script.require("command")?;
    let argv = node
        .items()
        .into_iter()
        .map(|node| read_argument(node, &parameters));
    let argv = argv.collect::<Result<Vec<_>, _>>()?;
    let (program, arguments) = argv
        .split_first()
        .ok_or_else(|| node.malformed("expected a program"))?;
    if program.parameters().next().is_some() || program.condition.is_some() {
        return Err(node.unsupported("the program must not depend on a parameter"));
    }
    let program = program.literal_text();
    let literals: Vec<_> = arguments.iter().map(ScriptArgument::literal_text).collect();
    let has_spaces = program.contains(char::is_whitespace);
    if translator
        .secrets
        .flags_arguments(&program, &literals.join(" "))
        || (has_spaces && translator.secrets.flags_arguments("", &program))
    {
        return Err(
            node.unsupported("an argument may be a credential, so add this command by hand")
        );
    }
    let mut run = if translator.os.is_absolute_path(&program) {
        vec![json!(program)]
    } else if translator.os == AgentOs::Unix
        && is_identifier(&program.replace('.', ""))
        && !program.starts_with('-')
    {
        // Warren needs an absolute path, and `env` searches PATH.
        vec![json!("/usr/bin/env"), json!(program)]
    } else {
        return Err(node
            .unsupported("the program needs an absolute path on the agents' OS (see --agent-os)"));
    };
    let inserted = arguments
        .iter()
        .flat_map(ScriptArgument::parameters)
        .map(|parameter| parameter.name);
    let used_names: Vec<_> = inserted
        .chain(arguments.iter().filter_map(|argument| argument.condition))
        .collect();
    for (index, argument) in arguments.iter().enumerate() {
        let text = argument.to_template(&used_names);
        let is_attached_option = text.starts_with('-') && !text.contains('=');
        let mut used = argument.parameters().peekable();
        let can_be_empty = used.peek().is_some()
            && used.all(|parameter| {
                parameter.is_optional && argument.condition != Some(parameter.name)
            });
        if is_attached_option && can_be_empty && index + 1 < arguments.len() {
            return Err(argument
                .node
                .unsupported("an option with an optional value needs an `if`"));
        }
        run.push(
            argument
                .condition
                .map_or_else(|| json!(text), |name| json!({"value": text, "if": name})),
        );
    }
    command["run"] = Value::Array(run);

    let runs_shell = std::iter::once(&program)
        .chain(&literals)
        .any(|word| is_shell(word));
    for parameter in &parameters {
        if !used_names.contains(&parameter.name) {
            translator.omit(parameter.node, "no argument uses this parameter");
            continue;
        }
        let embeds_parameter = |argument: &ScriptArgument<'_>| {
            argument
                .parameters()
                .any(|used| used.name == parameter.name)
                && argument
                    .literal_text()
                    .contains([' ', '\n', '"', '\'', '('])
        };
        let is_in_code =
            runs_shell || !parameter.quote.is_empty() || arguments.iter().any(embeds_parameter);
        if is_in_code && parameter.choices.is_empty() {
            let message =
                "Warren does not escape values, so the pattern allows only safe characters";
            translator.note(parameter.node, message);
        }
        command["parameters"][parameter.name] = json!(parameter.pattern(is_in_code, translator.os));
    }
    if let Some(node) = script.get("name") {
        if translator.secrets.flags_text(node.text()?) {
            translator.omit(node, "the text may contain a credential");
        } else {
            command["description"] = json!(node.text()?);
        }
    }
    Ok(command)
}

fn read_parameter<'a>(
    translator: &mut Translator,
    node: &'a SourceNode,
) -> Result<ScriptParameter<'a>, ImportError> {
    let name = node.mapping()?.require("name")?.text()?;
    if !is_identifier(name) {
        return Err(node.unsupported("a parameter name may have only letters, digits, `_` and `-`"));
    }
    let (quote, end) = match node.get("quote") {
        Some(rule) if rule.is_mapping() => {
            // No value needs escaping, because the pattern excludes quotation marks.
            let _ = (rule.get("quote"), rule.get("escape_char"));
            (
                rule.text_of("start")?.unwrap_or_default(),
                rule.text_of("end")?.unwrap_or_default(),
            )
        }
        Some(rule) => (rule.text()?, rule.text()?),
        None => ("", ""),
    };
    if quote != end || !["", "'", "\""].contains(&quote) {
        return Err(node.unsupported("only single and double quotation marks are supported"));
    }
    let mut parameter = ScriptParameter {
        node,
        name,
        quote,
        is_optional: false,
        choices: Vec::new(),
    };
    let Some(schema) = node.get("schema") else {
        return Ok(parameter);
    };
    parameter.is_optional = schema.mapping()?.flag("optional")? == Some(true);
    translator.omit_keys(schema, &["label"], "parameters have no labels in Warren");
    let _ = schema.get("control_type");
    for choice in schema
        .get("pick_list")
        .map(SourceNode::items)
        .unwrap_or_default()
    {
        // A choice is a value, or a label and a value.
        let text = choice.items().last().copied().unwrap_or(choice).text()?;
        if translator
            .secrets
            .flags_arguments("", &format!("{name} {text}"))
        {
            return Err(
                choice.unsupported("the value may be a credential, so add this command by hand")
            );
        }
        parameter.choices.push(text);
    }
    Ok(parameter)
}

fn read_argument<'a>(
    node: &'a SourceNode,
    parameters: &'a [ScriptParameter<'a>],
) -> Result<ScriptArgument<'a>, ImportError> {
    let find = |name: &str| {
        let found = parameters.iter().find(|parameter| parameter.name == name);
        found.ok_or_else(|| {
            node.unsupported("only declared parameters are supported in `{{...}}` and `if`")
        })
    };
    let mut rest = node.get("value").unwrap_or(node).text()?;
    let condition = node
        .text_of("if")?
        .map(find)
        .transpose()?
        .map(|parameter| parameter.name);
    let mut parts = Vec::new();
    while let Some((literal, after)) = rest.split_once("{{") {
        let tag = match after.strip_prefix('{') {
            Some(after) => after.split_once("}}}"),
            None => after.split_once("}}"),
        };
        let (name, after) = tag.ok_or_else(|| node.unsupported("a `{{` is not closed"))?;
        let parameter = find(name.trim_start_matches('&').trim())?;
        parts.extend([
            ArgumentPart::Literal(literal),
            ArgumentPart::Parameter(parameter),
        ]);
        rest = after;
    }
    parts.push(ArgumentPart::Literal(rest));
    Ok(ScriptArgument {
        node,
        parts,
        condition,
    })
}

impl ScriptArgument<'_> {
    fn parameters(&self) -> impl Iterator<Item = &ScriptParameter<'_>> {
        self.parts.iter().filter_map(|part| match part {
            ArgumentPart::Literal(_) => None,
            ArgumentPart::Parameter(parameter) => Some(*parameter),
        })
    }

    /// Returns the argument with [`PLACEHOLDER`] for each parameter.
    fn literal_text(&self) -> String {
        let texts = self.parts.iter().map(|part| match part {
            ArgumentPart::Literal(text) => (*text).to_owned(),
            ArgumentPart::Parameter(_) => PLACEHOLDER.to_string(),
        });
        texts.collect()
    }

    /// Returns the argument in Warren's syntax.
    fn to_template(&self, parameter_names: &[&str]) -> String {
        let mut template = String::new();
        for part in &self.parts {
            match part {
                ArgumentPart::Parameter(ScriptParameter { name, quote, .. }) => {
                    template.push_str(&format!("{quote}{{{name}}}{quote}"));
                }
                ArgumentPart::Literal(text) => {
                    for (index, c) in text.char_indices() {
                        template.push(c);
                        // A literal `{name}` is written `{!name}`.
                        let rest = text[index + c.len_utf8()..].trim_start_matches('!');
                        if c == '{'
                            && rest
                                .split_once('}')
                                .is_some_and(|(name, _)| parameter_names.contains(&name))
                        {
                            template.push('!');
                        }
                    }
                }
            }
        }
        template
    }
}

impl ScriptParameter<'_> {
    /// Returns the regular expression for the parameter's values. If `is_in_code`, a shell may
    /// parse them.
    fn pattern(&self, is_in_code: bool, os: AgentOs) -> String {
        let pattern = if !self.choices.is_empty() {
            self.choices
                .iter()
                .map(|choice| regex_lite::escape(choice))
                .collect::<Vec<_>>()
                .join("|")
        } else if is_in_code {
            let space = if self.quote.is_empty() { "" } else { " " };
            let backslash = if os == AgentOs::Windows { r"\\" } else { "" };
            format!("[A-Za-z0-9_./{backslash}][A-Za-z0-9_./{backslash}{space}:@+-]*")
        } else {
            r"[\s\S]+".to_owned()
        };
        if self.is_optional {
            format!("(?:{pattern})?")
        } else {
            pattern
        }
    }
}

fn is_identifier(text: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-'))
}

fn is_shell(program: &str) -> bool {
    let name = program
        .rsplit(['/', '\\'])
        .next()
        .unwrap_or_default()
        .to_ascii_lowercase();
    SHELLS.contains(&name.trim_end_matches(".exe"))
        || name.ends_with(".bat")
        || name.ends_with(".cmd")
}
