//! Reads the flags of the commands that have `--config` like pflag, the parser of kube-apiserver, and rewrites them for clap.
//!
//! - `_` in a name is `-`.
//! - The last value of a flag counts. Lists and maps collect all values.
//! - An empty text means that the flag is not set. Lists are CSV.
//! - Booleans and integers have Go's syntax: `T`, `0`, `0x10`, `1_000`.
//!
//! The type of a flag is the name of its value in `--help`, as in kube-apiserver.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use clap::error::{Error, ErrorKind};
use clap::{Arg, ArgAction, Command};
use kontiki_api::codec::yaml;

use super::{config_file, foreign, kube_apiserver, serve};

/// The command line, ready for clap.
pub struct CommandLine {
    /// The parser for `arguments`, in which each item of a list is an argument of its own.
    pub cli: Command,
    pub arguments: Vec<OsString>,
    pub notes: Notes,
}

/// Facts about the original command line that the rewritten arguments no longer show.
#[derive(Default)]
pub struct Notes {
    pub warnings: Vec<String>,
    /// Lists that were given without items.
    pub empty_lists: Vec<String>,
    /// The names of all flags that were given, also of those that are ignored or empty.
    pub given: Vec<String>,
}

/// `--name=value`.
#[derive(Debug, Clone, PartialEq)]
pub struct Flag {
    pub name: String,
    pub value: OsString,
}

/// Go's `strconv.ParseBool`.
pub fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Rewrites the arguments of the process, merged with the file of `--config`, for clap. The arguments of a subcommand
/// without `--config` are returned unchanged.
pub fn read(mut cli: Command, mut arguments: Vec<OsString>) -> Result<CommandLine, Error> {
    let mut built = cli.clone();
    built.build();
    let subcommand = arguments.get(1).and_then(|name| name.to_str()).unwrap_or_default().to_owned();
    let command =
        built.find_subcommand_mut(&subcommand).filter(|command| find_argument(command, config_file::FLAG).is_some());
    let Some(command) = command else { return Ok(CommandLine { cli, arguments, notes: Notes::default() }) };

    // `arguments` keeps the program and the subcommand.
    let (command_line_flags, unparsed) = split(command, arguments.split_off(2));
    let mut flags = config_file::read(command, &command_line_flags)?;
    flags.extend(command_line_flags);
    let mut notes = Notes::default();
    let mut flags = last_values(command, flags, &mut notes);
    notes.given = flags.iter().map(|flag| flag.name.clone()).collect();

    if cli.get_name() == "kube-apiserver" {
        foreign::replace_admission_control(&mut flags)
            .map_err(|conflict| command.error(ErrorKind::ArgumentConflict, conflict))?;
    }
    if subcommand == "serve" {
        flags = remove_foreign(command, flags, &mut notes)?;
    }

    let split_lists = append_for_clap(command, flags, &mut arguments, &mut notes)?;
    arguments.extend(unparsed);
    // A quoted item may contain commas, so clap must not split these lists again.
    cli = cli.mut_subcommand(&subcommand, |command| {
        command.mut_args(|argument| {
            let is_split = split_lists.iter().any(|list| argument.get_long() == Some(list));
            if is_split { argument.value_delimiter(None) } else { argument }
        })
    });
    Ok(CommandLine { cli, arguments, notes })
}

/// Drops or rejects the kube-apiserver flags that `command` doesn't implement.
fn remove_foreign(command: &mut Command, mut flags: Vec<Flag>, notes: &mut Notes) -> Result<Vec<Flag>, Error> {
    // Under the name kube-apiserver, the command implements a few flags that `foreign` lists.
    let heading = |flag: &Flag| find_argument(command, &flag.name).and_then(Arg::get_help_heading);
    let exempt: Vec<Flag> = flags.extract_if(.., |flag| heading(flag) == Some(kube_apiserver::HEADING)).collect();
    let mut kept = foreign::remove_ignored(flags, &mut notes.warnings)
        .map_err(|refused| command.error(ErrorKind::UnknownArgument, refused))?;
    kept.extend(exempt);
    Ok(kept)
}

/// Appends the flags to `arguments` in clap's syntax. Returns the names of the lists that were split into one argument per item.
fn append_for_clap(
    command: &mut Command,
    flags: Vec<Flag>,
    arguments: &mut Vec<OsString>,
    notes: &mut Notes,
) -> Result<Vec<String>, Error> {
    let mut split_lists = Vec::new();
    for Flag { name, value } in flags {
        let with_value = |value: &OsStr| [format!("--{name}=").as_ref(), value].into_iter().collect::<OsString>();
        let Some(argument) = find_argument(command, &name) else {
            arguments.push(with_value(&value));
            continue;
        };
        let is_unset = value.is_empty() && command.get_name() == "serve" && serve::may_be_empty(argument);
        match (type_of(argument), value.to_str()) {
            ("strings", _) if is_unset => notes.empty_lists.push(name),
            // An empty --etcd-prefix is a real value: kube-apiserver then stores its objects at the root of etcd.
            ("string" | "file" | "path" | "ip" | "portRange", _) if is_unset && name != "etcd-prefix" => {}
            ("strings", Some(text)) => {
                let Some(items) = csv(text) else {
                    let problem = format!("--{name}: a quote in {text:?} does not enclose a whole item");
                    return Err(command.error(ErrorKind::InvalidValue, problem));
                };
                arguments.extend(items.iter().map(|item| with_value(item.as_ref())));
                split_lists.push(name);
            }
            ("bool", Some(text)) => match boolean(text) {
                Some(is_on) if argument.get_action().takes_values() => {
                    arguments.push(with_value(is_on.to_string().as_ref()))
                }
                Some(true) => arguments.push(format!("--{name}").into()),
                Some(false) => {}
                // clap reports the invalid value.
                None => arguments.push(with_value(&value)),
            },
            ("int", Some(text)) => arguments.push(with_value(integer(text).as_deref().unwrap_or(text).as_ref())),
            ("ip", Some(text)) => arguments.push(with_value(text.trim().as_ref())),
            _ => arguments.push(with_value(&value)),
        }
    }
    Ok(split_lists)
}

/// Finds a flag that the command implements.
pub fn find_argument<'c>(command: &'c Command, name: &str) -> Option<&'c Arg> {
    let has_name = |argument: &&Arg| {
        argument.get_long() == Some(name) || argument.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
    };
    command.get_arguments().filter(|argument| !matches!(argument.get_action(), ArgAction::Help)).find(has_name)
}

/// A flag's pflag type, such as `strings` or `int`.
fn type_of(argument: &Arg) -> &str {
    match argument.get_value_names() {
        Some([name]) if argument.get_action().takes_values() => name,
        _ => "bool",
    }
}

/// Whether the flag is a boolean, which needs no value. `None` if it is unknown.
pub fn is_switch(command: &Command, name: &str) -> Option<bool> {
    match find_argument(command, name) {
        Some(argument) => Some(type_of(argument) == "bool"),
        None => (command.get_name() == "serve" && foreign::is_foreign(name)).then(|| foreign::is_switch(name)),
    }
}

/// Whether all values of a repeated flag count.
pub fn collects(command: &Command, name: &str) -> bool {
    match find_argument(command, name) {
        // One text with commas, such as `--service-cluster-ip-range`.
        Some(argument) if type_of(argument) == "string" && argument.get_value_delimiter().is_some() => false,
        Some(argument) => matches!(argument.get_action(), ArgAction::Append),
        None => foreign::collects(name),
    }
}

/// Returns the known flags with their values, and all other arguments, which are `--help` or errors.
fn split(command: &Command, arguments: Vec<OsString>) -> (Vec<Flag>, Vec<OsString>) {
    let mut flags = Vec::new();
    let mut others = Vec::new();
    let mut arguments = arguments.into_iter().peekable();
    while let Some(argument) = arguments.next() {
        let (name, value) = match argument.as_bytes() {
            // Shell scripts produce empty arguments from unset variables. kube-apiserver ignores them.
            [] => continue,
            b"--" => {
                others.extend([argument].into_iter().chain(arguments));
                break;
            }
            [b'-', b'-', flag @ ..] => match flag.iter().position(|byte| *byte == b'=') {
                Some(at) => (&flag[..at], Some(&flag[at + 1..])),
                None => (flag, None),
            },
            b"-v" => (&b"v"[..], None),
            [b'-', b'v', b'=', level @ ..] | [b'-', b'v', level @ ..] => (&b"v"[..], Some(level)),
            _ => (&b""[..], None),
        };

        let name = String::from_utf8_lossy(name).replace('_', "-");
        let is_switch = is_switch(command, &name);
        let value = match (is_switch, value) {
            (None, _) => None,
            (Some(_), Some(value)) => Some(OsStr::from_bytes(value).to_owned()),
            (Some(true), None) => Some("true".into()),
            // pflag would take the next flag as the value, and that flag would be lost.
            (Some(false), None) => arguments.next_if(|next| !next.as_bytes().starts_with(b"--") && next != "-h"),
        };
        let name = find_argument(command, &name).and_then(Arg::get_long).map_or(name, str::to_owned);
        match value {
            Some(value) => flags.push(Flag { name, value }),
            // A known flag lacks its value. Stop here, or clap would take a later stray word as the value.
            None if is_switch.is_some() => {
                others.push(argument);
                break;
            }
            None => others.push(argument),
        }
    }
    (flags, others)
}

/// Removes the values that later ones replace.
fn last_values(command: &Command, flags: Vec<Flag>, notes: &mut Notes) -> Vec<Flag> {
    let mut kept: Vec<Flag> = Vec::new();
    for flag in flags {
        // A second --config would silently replace all flags of the first, so both are kept for clap to reject.
        let replaces = !collects(command, &flag.name) && !config_file::FLAGS.contains(&flag.name.as_str());
        let is_address = find_argument(command, &flag.name).is_some_and(|argument| type_of(argument) == "ip");
        match kept.iter_mut().find(|earlier| replaces && earlier.name == flag.name) {
            // pflag keeps the earlier address.
            Some(_) if is_address && flag.value.is_empty() => {}
            Some(earlier) if *earlier != flag => {
                notes.warnings.push(format!("--{} has several values: only the last one is used", flag.name));
                *earlier = flag;
            }
            Some(_) => {}
            None => kept.push(flag),
        }
    }
    kept
}

/// Converts an integer in Go's syntax to decimal.
fn integer(text: &str) -> Option<String> {
    let separates_digits = !text.contains("__") && !text.ends_with('_') && !text.starts_with('_');
    yaml::integer(&text.replace('_', "")).filter(|_| separates_digits).map(|number| number.to_string())
}

/// Splits a CSV record. A quoted item may contain commas and doubled quotes. Returns `None` for a misplaced quote.
pub fn csv(text: &str) -> Option<Vec<String>> {
    let mut items = Vec::new();
    let mut rest = text.trim_matches(['\r', '\n']);
    loop {
        let mut item = String::new();
        if rest.starts_with('"') {
            while let Some(quoted) = rest.strip_prefix('"') {
                let (part, after) = quoted.split_once('"')?;
                item.push_str(part);
                rest = after;
                if rest.starts_with('"') {
                    item.push('"');
                }
            }
        } else {
            let (plain, after) = rest.split_at(rest.find([',', '"']).unwrap_or(rest.len()));
            item = plain.to_owned();
            rest = after;
        }
        items.push(item);
        if rest.is_empty() {
            return Some(items);
        }
        rest = rest.strip_prefix(',')?;
    }
}
