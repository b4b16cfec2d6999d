//! The flag `--output` of commands that report results one after the other.

use clap::ValueEnum;
use serde_json::Value;

#[derive(Clone, Copy, ValueEnum)]
pub enum Output {
    Json,
}

#[derive(clap::Args)]
pub struct OutputFlag {
    /// Output format. With json, each result is an object on a line of its own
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
            Some(Output::Json) => println!("{json}"),
            None => println!("{text}"),
        }
    }
}
