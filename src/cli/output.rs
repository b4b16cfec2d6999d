//! The flag `--output` of commands that report a result.

use clap::Args;
use serde_json::Value;

use super::Output;

#[derive(Args)]
pub struct OutputFlag {
    /// Output format
    #[arg(short, long, value_enum)]
    output: Option<Output>,
}

impl OutputFlag {
    pub fn is_text(&self) -> bool {
        self.output.is_none()
    }

    /// Prints one of the two forms of a result.
    pub fn print(&self, text: &str, json: &Value) {
        match self.output {
            Some(Output::Json) => println!("{json:#}"),
            None => print!("{text}"),
        }
    }
}
