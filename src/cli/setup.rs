//! `kontiki init` and `kontiki join`. Adds the flags that they share with `serve`: the configuration file and the token.

use anyhow::{Result, anyhow};
use clap::error::ErrorKind;
use clap::{Args, CommandFactory};
use kontiki_arguments::InputFile;
use kontiki_arguments::secrets::hide_token_fragments;
use kontiki_install::setup::{self, InitFlags, JoinFlags};
use kontiki_pki::join_token::Token;

use crate::config_file::ConfigFile;
use crate::{Cli, join_token, pflag};

#[derive(Args)]
pub struct InitCommand {
    #[command(flatten)]
    file: ConfigFile,
    #[command(flatten)]
    flags: InitFlags,
}

#[derive(Args)]
pub struct JoinCommand {
    #[command(flatten)]
    file: ConfigFile,
    /// Join token printed by `kontiki init` or `kontiki token create`
    #[arg(long, value_name = "string", value_parser = join_token::parse, group = "join_token", requires = "server")]
    token: Option<Token>,
    /// File with the join token, or - for stdin. Unlike --token, it doesn't show in the process list
    #[arg(long, value_name = "file", group = "join_token", requires = "server")]
    token_file: Option<InputFile>,
    #[command(flatten)]
    flags: JoinFlags,
}

pub fn init(command: &InitCommand, warnings: &[String]) -> Result<()> {
    warn(warnings);
    setup::init(&command.flags, validate_serve_config)
}

pub fn join(command: &JoinCommand, warnings: &[String]) -> Result<()> {
    warn(warnings);
    // The token itself may have been given in place of the file name.
    let read = |file| {
        join_token::read(file).map_err(|cause| anyhow!(hide_token_fragments(&format!("--token-file: {file}: {cause}"))))
    };
    let from_file = command.token_file.as_ref().map(read).transpose()?;
    setup::join(&command.flags, from_file.as_ref().or(command.token.as_ref()), validate_serve_config)
}

/// Checks the keys and values of a flag file. The generated defaults may still add flags that it requires.
fn validate_serve_config(path: &str) -> Result<(), String> {
    let arguments = ["kontiki", "serve", "--config", path].map(Into::into).into();
    let parsed = pflag::read(Cli::command(), arguments).and_then(|line| line.cli.try_get_matches_from(line.arguments));
    let Some(error) = parsed.err().filter(|error| error.kind() != ErrorKind::MissingRequiredArgument) else {
        return Ok(());
    };

    let text = error.to_string();
    let cause = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
    Err(hide_token_fragments(cause.trim_start_matches(&format!("--config: {path}: "))))
}

fn warn(warnings: &[String]) {
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_in_the_flag_file_are_named() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let validate = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            validate_serve_config(file.path().to_str().unwrap())
        };

        assert_eq!(validate(include_str!("../../deploy/debian/kontiki.yaml")), Ok(()));
        assert_eq!(validate("snapshot-interval: 1h"), Ok(()));
        assert!(validate("memory-limt: 1Gi").unwrap_err().starts_with("unknown key \"memory-limt\""));
        assert!(validate("secure-port: many").unwrap_err().contains("--secure-port"));
    }
}
