//! `--config FILE`: flags in a YAML file. The keys are the names of the flags. Flags on the command line take precedence.
//! `--config-defaults FILE` is a second file, which both of them override.
//!
//! Values keep their text, as on the command line: `0123` and `no` are not converted for a flag that takes a string.

use clap::error::{Error, ErrorKind};
use clap::{Args, Command};
use kontiki_api::codec::yaml::{self, Scalars};
use kontiki_arguments::InputFile;
use serde_json::Value;

use super::pflag::{self, Flag};

pub const FLAG: &str = "config";
/// The flags that name such files, in order of precedence.
pub const FLAGS: [&str; 2] = [FLAG, "config-defaults"];

#[derive(Args)]
pub struct ConfigFile {
    /// YAML file with flags. Keys are flag names without the leading dashes, and repeatable flags take lists.
    /// Command-line flags take precedence. - means stdin
    #[arg(long = FLAG, value_name = "file")]
    config: Option<InputFile>,
}

impl ConfigFile {
    /// Whether the flags can be read a second time. They can't if `--config` names a pipe, which would then be empty.
    pub fn is_repeatable(&self) -> bool {
        !self.config.as_ref().is_some_and(InputFile::is_stream)
    }

    /// Logs the name of the file, if there is one.
    pub fn log(&self) {
        if let Some(file) = &self.config {
            tracing::info!(%file, "flags were read from a file");
        }
    }
}

/// Returns the flags of the files that the command line names, without those that are overridden.
pub fn read(command: &mut Command, command_line: &[Flag]) -> Result<Vec<Flag>, Error> {
    let mut all_flags = Vec::new();
    for name in FLAGS {
        let Some(file) = command_line.iter().find(|flag| flag.name == name) else { continue };
        let file = InputFile::from(file.value.clone());
        let flags = file.read().map_err(|error| error.to_string()).and_then(|text| parse(&text, command));
        let mut flags =
            flags.map_err(|problem| command.error(ErrorKind::InvalidValue, format!("--{name}: {file}: {problem}")))?;
        flags.retain(|flag| command_line.iter().chain(&all_flags).all(|other| other.name != flag.name));
        all_flags.extend(flags);
    }
    Ok(all_flags)
}

fn parse(text: &[u8], command: &Command) -> Result<Vec<Flag>, String> {
    let (yaml, second_document) = yaml::from_yaml_file(text, Scalars::Text)?;
    if let Some(repeated) = yaml.repeated.first() {
        return Err(repeated.clone());
    }
    if let Some(line) = second_document {
        return Err(format!("line {line}: a second document begins; put all flags in one, with the same indentation"));
    }
    let keys = match yaml.value {
        Value::Object(keys) => keys,
        // A file that has only comments.
        Value::Null => return Ok(Vec::new()),
        _ => return Err("expected keys and values, such as `secure-port: 6443`".into()),
    };

    let mut flags = Vec::new();
    for (name, value) in keys {
        let argument = pflag::find_argument(command, &name);
        let is_alias = argument.is_some_and(|argument| argument.get_long() != Some(&name));
        let is_key = !FLAGS.contains(&name.as_str()) && !is_alias;
        let Some(is_switch) = pflag::is_switch(command, &name).filter(|_| is_key) else {
            return Err(format!("unknown key {name:?}: `kontiki {} --help` lists the flags", command.get_name()));
        };

        let text = |value: &Value| match value {
            Value::String(text) => {
                Ok(yaml::boolean(text).filter(|_| is_switch).map_or(text.clone(), |on| on.to_string()))
            }
            Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
            _ => Err(format!("{name}: expected a value, or a list of values")),
        };
        let mut values = match &value {
            Value::Array(items) => items.iter().map(text).collect::<Result<_, _>>()?,
            value => vec![text(value)?],
        };
        if values.len() > 1 && !pflag::collects(command, &name) {
            let has_commas = argument.is_some_and(|argument| argument.get_value_delimiter().is_some());
            if !has_commas {
                return Err(format!("{name}: expected one value, not a list"));
            }
            values = vec![values.join(",")];
        }
        flags.extend(values.into_iter().map(|value| Flag { name: name.clone(), value: value.into() }));
    }
    Ok(flags)
}
