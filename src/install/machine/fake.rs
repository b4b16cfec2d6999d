//! An in-memory machine for tests and simulations.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use anyhow::{Result, bail, ensure};

use super::{Access, Connection, Entry, File, Machine, Output, Program};

type RunHandler = Rc<dyn Fn(&FakeMachine, &Program) -> Result<Output>>;
type ConnectHandler = Rc<dyn Fn(&str) -> Connection>;

/// A directory entry with its content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Inode {
    File { content: String, access: Access },
    Directory,
    Link(String),
}

/// By default, every program succeeds without output, and no address answers.
#[derive(Default)]
pub struct FakeMachine {
    pub inodes: RefCell<BTreeMap<String, Inode>>,
    run_handler: RefCell<Option<RunHandler>>,
    connect_handler: RefCell<Option<ConnectHandler>>,
    remaining_effects: Cell<Option<usize>>,
    ran: RefCell<Vec<String>>,
    reported: RefCell<Vec<String>>,
    clock: Cell<Duration>,
}

pub fn success(stdout: impl Into<String>) -> Output {
    Output { code: Some(0), stdout: stdout.into(), stderr: String::new() }
}

pub fn failure(stderr: impl Into<String>) -> Output {
    Output { code: Some(1), stdout: String::new(), stderr: stderr.into() }
}

impl FakeMachine {
    /// Creates a file. This doesn't count as an effect.
    pub fn put(&self, path: &str, text: &str) {
        self.insert(path, Inode::File { content: text.into(), access: Access::Public });
    }

    /// Deletes a file or a directory tree. This doesn't count as an effect.
    pub fn erase(&self, path: &str) {
        self.inodes.borrow_mut().retain(|other, _| !is_within(other, path));
    }

    pub fn text(&self, path: &str) -> Option<String> {
        match self.inodes.borrow().get(&self.resolve(path))? {
            Inode::File { content, .. } => Some(content.clone()),
            _ => None,
        }
    }

    /// The paths of all files and links.
    pub fn paths(&self) -> Vec<String> {
        let inodes = self.inodes.borrow();
        inodes.iter().filter(|(_, inode)| **inode != Inode::Directory).map(|(path, _)| path.clone()).collect()
    }

    pub fn on_run(&self, handler: impl Fn(&FakeMachine, &Program) -> Result<Output> + 'static) {
        self.run_handler.replace(Some(Rc::new(handler)));
    }

    pub fn on_connect(&self, handler: impl Fn(&str) -> Connection + 'static) {
        self.connect_handler.replace(Some(Rc::new(handler)));
    }

    /// Lets this many more changes and programs succeed, and fails all later ones.
    pub fn interrupt_after(&self, effects: Option<usize>) {
        self.remaining_effects.set(effects);
    }

    /// The command lines of all programs so far.
    pub fn ran(&self) -> Vec<String> {
        self.ran.borrow().clone()
    }

    pub fn reported(&self) -> Vec<String> {
        self.reported.borrow().clone()
    }

    /// Counts an effect, or fails if the command has been interrupted. A fake cluster calls this for its own effects.
    pub fn effect(&self) -> Result<()> {
        ensure!(self.remaining_effects.get() != Some(0), "interrupted");
        self.remaining_effects.set(self.remaining_effects.get().map(|remaining| remaining - 1));
        Ok(())
    }

    fn insert(&self, path: &str, inode: Inode) {
        let mut inodes = self.inodes.borrow_mut();
        for (end, _) in path.match_indices('/').skip(1) {
            inodes.entry(path[..end].to_owned()).or_insert(Inode::Directory);
        }
        inodes.insert(path.to_owned(), inode);
    }

    /// Follows the links in a path. Their targets must be absolute.
    fn resolve(&self, path: &str) -> String {
        path.split('/').skip(1).fold(String::new(), |directory, name| {
            let path = format!("{directory}/{name}");
            match self.inodes.borrow().get(&path) {
                Some(Inode::Link(target)) => self.resolve(target),
                _ => path,
            }
        })
    }
}

fn is_within(path: &str, tree: &str) -> bool {
    path.strip_prefix(tree).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl Machine for FakeMachine {
    fn read(&self, path: &str) -> Result<Option<Vec<u8>>> {
        Ok(self.text(path).map(String::into_bytes))
    }

    fn entry(&self, path: &str) -> Result<Option<Entry>> {
        let Some((directory, name)) = path.rsplit_once('/') else { bail!("{path} is not absolute") };
        Ok(self.inodes.borrow().get(&format!("{}/{name}", self.resolve(directory))).map(|inode| match inode {
            Inode::File { .. } => Entry::File,
            Inode::Directory => Entry::Directory,
            Inode::Link(target) => Entry::Link { target: target.clone() },
        }))
    }

    fn list(&self, directory: &str) -> Result<Vec<String>> {
        let prefix = self.resolve(directory) + "/";
        let inodes = self.inodes.borrow();
        let names = inodes.keys().filter_map(|path| path.strip_prefix(&prefix));
        Ok(names.filter(|name| !name.contains('/')).map(str::to_owned).collect())
    }

    fn write(&self, file: &File) -> Result<()> {
        self.effect()?;
        self.insert(&file.path, Inode::File { content: file.content.clone(), access: file.access });
        Ok(())
    }

    fn link(&self, path: &str, target: &str) -> Result<()> {
        self.effect()?;
        self.insert(path, Inode::Link(target.into()));
        Ok(())
    }

    fn create_dir(&self, path: &str, _: Access) -> Result<()> {
        self.effect()?;
        if !self.exists(path)? {
            self.insert(path, Inode::Directory);
        }
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.effect()?;
        ensure!(self.exists(from)?, "{from} doesn't exist");
        ensure!(!self.exists(to)?, "{to} exists");
        let inodes = self.inodes.borrow().clone();
        self.erase(from);
        for (path, inode) in inodes.into_iter().filter(|(path, _)| is_within(path, from)) {
            self.insert(&path.replacen(from, to, 1), inode);
        }
        Ok(())
    }

    fn remove(&self, path: &str) -> Result<()> {
        self.effect()?;
        ensure!(self.entry(path)? != Some(Entry::Directory) || self.list(path)?.is_empty(), "{path} is not empty");
        self.erase(path);
        Ok(())
    }

    fn run(&self, program: &Program) -> Result<Output> {
        self.effect()?;
        self.ran.borrow_mut().push(program.to_string());
        let handler = self.run_handler.borrow().clone();
        handler.map_or_else(|| Ok(success("")), |handler| handler(self, program))
    }

    fn connect(&self, address: &str) -> Connection {
        self.connect_handler.borrow().as_ref().map_or(Connection::Unanswered, |handler| handler(address))
    }

    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000) + self.clock.get()
    }

    fn elapsed(&self) -> Duration {
        self.clock.get()
    }

    fn sleep(&self, duration: Duration) {
        self.clock.set(self.clock.get() + duration);
    }

    fn report(&self, line: &str) {
        self.reported.borrow_mut().push(line.to_owned());
    }
}
