//! Privilege escalation checks of RBAC: nobody may grant permissions that they don't have.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use kontiki_api::field::{abridged, go_quote};

use super::rbac::Rule;

/// The maximum number of comparisons between wanted items and held rules. Beyond it, the check fails.
const MAX_COMPARISONS: usize = 5_000_000;
/// The maximum number of missing permissions (a verb on a resource) in the error. Others are counted.
const MAX_DESCRIBED: usize = 10_000;

/// Returns the permissions in `wanted` that `held` doesn't cover, one line for each resource, in upstream's format.
///
/// A rule grants every combination of its verbs, groups, resources and names. Instead of enumerating the combinations,
/// items that the same held rules accept are decided together.
pub fn missing(held: &[Rule], wanted: &[Rule]) -> Vec<String> {
    let held: Vec<Held<'_>> = held.iter().map(Held::new).collect();
    let held: Vec<&Held<'_>> = held.iter().collect();
    let (mut comparisons, mut missing) = (Comparisons::default(), Missing::default());
    let all_compared = wanted.iter().try_for_each(|rule| compare(rule, &held, &mut comparisons, &mut missing));
    let mut lines: Vec<String> = missing.describe().into_iter().collect();
    if missing.omitted > 0 {
        lines.push(format!("and {} more permissions", missing.omitted));
    }
    if all_compared.is_none() {
        lines.push("and possibly more: there are too many rules to compare".to_owned());
    }
    lines
}

/// Finds the permissions of one wanted rule that are not held. Returns `None` if that takes too many comparisons.
fn compare<'w>(
    rule: &'w Rule,
    held: &[&Held<'_>],
    comparisons: &mut Comparisons,
    missing: &mut Missing<'w>,
) -> Option<()> {
    for (rules, groups) in comparisons.split(&rule.api_groups, held, Held::has_group)? {
        for (rules, resources) in comparisons.split(&rule.resources, &rules, Held::has_resource)? {
            let by_name = match rule.resource_names.as_slice() {
                [] => vec![(rules.into_iter().filter(|rule| rule.names.is_empty()).collect(), Vec::new())],
                names => comparisons.split(names, &rules, Held::has_name)?,
            };
            for (rules, names) in by_name {
                let verbs = comparisons.lacking(&rule.verbs, &rules)?;
                missing.add_resources(&groups, &resources, &names, &verbs);
            }
        }
    }
    for (rules, urls) in comparisons.split(&rule.non_resource_urls, held, Held::has_url)? {
        let verbs = comparisons.lacking(&rule.verbs, &rules)?;
        missing.add_urls(&urls, &verbs);
    }
    Some(())
}

/// A held rule with its lists as sets.
struct Held<'r> {
    verbs: HashSet<&'r str>,
    groups: HashSet<&'r str>,
    resources: HashSet<&'r str>,
    /// Empty: all names.
    names: HashSet<&'r str>,
    urls: HashSet<&'r str>,
    /// The part of URLs before a final `*`.
    url_prefixes: Vec<&'r str>,
}

impl<'r> Held<'r> {
    fn new(rule: &'r Rule) -> Held<'r> {
        fn set(list: &[String]) -> HashSet<&str> {
            list.iter().map(String::as_str).collect()
        }
        let prefixes = rule.non_resource_urls.iter().filter(|url| url.ends_with('*'));
        Held {
            verbs: set(&rule.verbs),
            groups: set(&rule.api_groups),
            resources: set(&rule.resources),
            names: set(&rule.resource_names),
            urls: set(&rule.non_resource_urls),
            url_prefixes: prefixes.map(|url| url.trim_end_matches('*')).collect(),
        }
    }

    fn has_verb(&self, verb: &str) -> bool {
        self.verbs.contains("*") || self.verbs.contains(verb)
    }

    fn has_group(&self, group: &str) -> bool {
        self.groups.contains("*") || self.groups.contains(group)
    }

    fn has_resource(&self, resource: &str) -> bool {
        let of_any = || resource.split_once('/').map(|(_, subresource)| format!("*/{subresource}"));
        self.resources.contains("*")
            || self.resources.contains(resource)
            || of_any().is_some_and(|any| self.resources.contains(&*any))
    }

    fn has_name(&self, name: &str) -> bool {
        self.names.is_empty() || self.names.contains(name)
    }

    fn has_url(&self, url: &str) -> bool {
        self.urls.contains(url) || self.url_prefixes.iter().any(|prefix| url.starts_with(prefix))
    }
}

/// A counter that enforces [`MAX_COMPARISONS`].
#[derive(Default)]
struct Comparisons(usize);

impl Comparisons {
    /// Groups the items by the rules that accept them.
    fn split<'i, 'h>(
        &mut self,
        items: &'i [String],
        rules: &[&'h Held<'h>],
        accepts: fn(&Held<'h>, &str) -> bool,
    ) -> Option<Vec<(Vec<&'h Held<'h>>, Vec<&'i str>)>> {
        let cost: usize = 1 + rules.iter().map(|rule| 1 + rule.url_prefixes.len()).sum::<usize>();
        let mut classes: BTreeMap<Vec<usize>, Vec<&str>> = BTreeMap::new();
        for item in items {
            self.0 = self.0.saturating_add(cost.saturating_mul(1 + item.len() / 64));
            if self.0 > MAX_COMPARISONS {
                return None;
            }
            let accepting = rules.iter().enumerate().filter(|(_, rule)| accepts(rule, item)).map(|(i, _)| i);
            classes.entry(accepting.collect()).or_default().push(item);
        }
        let rules_of = |indexes: Vec<usize>| indexes.into_iter().map(|i| rules[i]).collect();
        Some(classes.into_iter().map(|(indexes, items)| (rules_of(indexes), items)).collect())
    }

    /// The verbs that none of the rules has.
    fn lacking<'i>(&mut self, verbs: &'i [String], rules: &[&Held<'_>]) -> Option<Vec<&'i str>> {
        let classes = self.split(verbs, rules, Held::has_verb)?;
        let lacking = classes.into_iter().find(|(rules, _)| rules.is_empty());
        Some(lacking.map(|(_, verbs)| verbs).unwrap_or_default())
    }
}

/// Permissions that are wanted, but not held.
#[derive(Default)]
struct Missing<'w> {
    /// Verbs by group, resource and name.
    resources: BTreeMap<(&'w str, &'w str, Option<&'w str>), Vec<&'w str>>,
    /// Pairs of URL and verb.
    urls: BTreeSet<(&'w str, &'w str)>,
    described: usize,
    omitted: usize,
}

impl<'w> Missing<'w> {
    /// Reserves space for the descriptions of up to `permissions` more permissions, and returns the number that fits.
    fn take(&mut self, permissions: usize) -> usize {
        let taken = permissions.min(MAX_DESCRIBED - self.described);
        self.described += taken;
        self.omitted = self.omitted.saturating_add(permissions - taken);
        taken
    }

    fn add_resources(&mut self, groups: &[&'w str], resources: &[&'w str], names: &[&'w str], verbs: &[&'w str]) {
        let names: &Vec<Option<&str>> = &match names {
            [] => vec![None],
            names => names.iter().copied().map(Some).collect(),
        };
        let sizes = [groups.len(), resources.len(), names.len(), verbs.len()];
        let room = self.take(sizes.into_iter().fold(1, usize::saturating_mul));
        let places = groups.iter().flat_map(|group| {
            resources.iter().flat_map(move |resource| {
                names.iter().map(move |name| (abridged(group), abridged(resource), name.map(abridged)))
            })
        });
        for (place, verb) in places.flat_map(|place| verbs.iter().map(move |verb| (place, *verb))).take(room) {
            self.resources.entry(place).or_default().push(verb);
        }
    }

    fn add_urls(&mut self, urls: &[&'w str], verbs: &[&'w str]) {
        let room = self.take(urls.len().saturating_mul(verbs.len()));
        self.urls.extend(
            urls.iter().flat_map(|url| verbs.iter().map(move |verb| (abridged(url), abridged(verb)))).take(room),
        );
    }

    fn describe(&self) -> BTreeSet<String> {
        let resources = self.resources.iter().map(|((group, resource, name), verbs)| {
            let name = name.map(|name| format!(", ResourceNames:{}", quoted(&[name]))).unwrap_or_default();
            let (group, resource, verbs) = (quoted(&[group]), quoted(&[resource]), quoted(verbs));
            format!("{{APIGroups:{group}, Resources:{resource}{name}, Verbs:{verbs}}}")
        });
        let urls = self.urls.iter().map(|(url, verb)| {
            let (url, verb) = (quoted(&[url]), quoted(&[verb]));
            format!("{{NonResourceURLs:{url}, Verbs:{verb}}}")
        });
        resources.chain(urls).collect()
    }
}

/// Formats a list like Go: `["a" "b"]`.
pub fn quoted(list: &[impl AsRef<str>]) -> String {
    let quoted: Vec<String> = list.iter().map(|item| go_quote(abridged(item.as_ref()))).collect();
    format!("[{}]", quoted.join(" "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_permissions_are_described_by_resource() {
        let rules = |value| serde_json::from_value::<Vec<Rule>>(value).unwrap();
        let held = rules(json!([
            {"verbs": ["get"], "apiGroups": [""], "resources": ["configmaps", "*/status"]},
            {"verbs": ["*"], "nonResourceURLs": ["/a*"]},
        ]));
        let of = |wanted| missing(&held, &rules(wanted)).into_iter().collect::<Vec<_>>().join("; ");
        let wanted = json!([{"verbs": ["get", "list"], "apiGroups": [""], "resources": ["configmaps", "pods/status"]}]);
        assert_eq!(
            of(wanted),
            r#"{APIGroups:[""], Resources:["configmaps"], Verbs:["list"]}; {APIGroups:[""], Resources:["pods/status"], Verbs:["list"]}"#
        );
        assert_eq!(of(json!([{"verbs": ["get"], "nonResourceURLs": ["/ab"]}])), "");
        assert_eq!(
            of(json!([{"verbs": ["x"], "apiGroups": ["*"], "resources": ["r"], "resourceNames": ["n"]}])),
            r#"{APIGroups:["*"], Resources:["r"], ResourceNames:["n"], Verbs:["x"]}"#
        );
    }
    fn numbered(prefix: &str, count: usize) -> Vec<String> {
        (0..count).map(|i| format!("{prefix}{i}")).collect()
    }

    #[test]
    fn large_rules_are_compared_by_their_lists() {
        let wanted = Rule {
            verbs: numbered("v", 3000),
            api_groups: numbered("g", 3000),
            resources: numbered("r", 3000),
            resource_names: numbered("n", 3000),
            ..Rule::default()
        };
        let mut held = vec![Rule { resource_names: Vec::new(), ..wanted.clone() }];
        assert_eq!(missing(&held, std::slice::from_ref(&wanted)), Vec::<String>::new());
        held[0].verbs.pop();
        let lines = missing(&held, &[wanted]);
        assert_eq!(lines[0], r#"{APIGroups:["g0"], Resources:["r0"], ResourceNames:["n0"], Verbs:["v2999"]}"#);
        assert_eq!(lines[MAX_DESCRIBED], format!("and {} more permissions", 3000usize.pow(3) - MAX_DESCRIBED));
    }

    #[test]
    fn too_many_comparisons_are_refused() {
        let rule = |i: usize| Rule {
            verbs: vec!["get".into()],
            api_groups: vec!["".into()],
            resources: vec![format!("r{i}")],
            ..Rule::default()
        };
        let rules: Vec<Rule> = (0..4000).map(rule).collect();
        assert_eq!(missing(&rules[..1000], &rules[..1000]), Vec::<String>::new());
        assert!(missing(&rules, &rules)[0].contains("too many rules to compare"));
    }

    #[test]
    fn long_verb_is_not_repeated_for_each_resource() {
        let resources = (0..100).map(|n| n.to_string()).collect();
        let rule =
            Rule { verbs: vec!["v".repeat(100_000)], api_groups: vec!["g".into()], resources, ..Rule::default() };
        assert!(missing(&[], &[rule]).concat().len() < 100_000);
    }
}
