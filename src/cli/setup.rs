//! `kontiki init` and `kontiki join`. Adds the flags that they share with `serve`: the configuration file and the token.

use anyhow::{Result, anyhow};
use clap::Args;
use kontiki_arguments::InputFile;
use kontiki_arguments::secrets::hide_token_fragments;
use kontiki_install::setup::{self, InitFlags, JoinFlags};
use kontiki_pki::join_token::Token;

use crate::config_file::ConfigFile;
use crate::join_token;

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
    setup::init(&command.flags)
}

pub fn join(command: &JoinCommand, warnings: &[String]) -> Result<()> {
    warn(warnings);
    // The token itself may have been given in place of the file name.
    let read = |file| {
        join_token::read(file).map_err(|cause| anyhow!(hide_token_fragments(&format!("--token-file: {file}: {cause}"))))
    };
    let from_file = command.token_file.as_ref().map(read).transpose()?;
    setup::join(&command.flags, from_file.as_ref().or(command.token.as_ref()))
}

fn warn(warnings: &[String]) {
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
}
