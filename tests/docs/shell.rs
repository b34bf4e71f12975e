//! A minimal parser for the shell subset that the documentation's examples use.

/// Shell keywords that can precede a command.
const KEYWORDS: [&str; 6] = ["until", "while", "if", "do", "then", "!"];

/// Returns the arguments of every kelson invocation in `script`, including those through the
/// `etcd`, `etcdctl` and `etcdutl` aliases.
pub fn kelson_commands(script: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    let mut chars = script.chars().collect::<Vec<_>>().into_iter().peekable();
    read(&mut chars, &mut found, false);
    found.into_iter().filter_map(kelson_arguments).collect()
}

fn kelson_arguments(words: Vec<String>) -> Option<Vec<String>> {
    let is_before = |word: &String| KEYWORDS.contains(&&**word) || (word.contains('=') && !word.starts_with('-'));
    let mut words = words.into_iter().skip_while(is_before);
    let program = words.next()?;
    let command = match program.rsplit('/').next()? {
        "kelson" | "etcd" => None,
        "etcdctl" => Some("ctl"),
        "etcdutl" => Some("utl"),
        _ => return None,
    };
    // `…` marks omitted arguments.
    Some(command.map(str::to_owned).into_iter().chain(words.filter(|word| word != "…")).collect())
}

type Chars = std::iter::Peekable<std::vec::IntoIter<char>>;

/// Parses commands to the end of input or, if `is_within` is set, to the closing parenthesis.
fn read(chars: &mut Chars, found: &mut Vec<Vec<String>>, is_within: bool) {
    let (mut words, mut word, mut heredoc) = (Vec::new(), None::<String>, None::<String>);
    let mut is_redirected = false;
    while let Some(c) = chars.next() {
        match c {
            ')' if is_within => break,
            '\\' if chars.next_if_eq(&'\n').is_some() => {}
            '\\' => word.get_or_insert_default().extend(chars.next()),
            '#' if word.is_none() => while chars.next_if(|c| *c != '\n').is_some() {},
            '\'' => word.get_or_insert_default().extend(chars.by_ref().take_while(|c| *c != '\'')),
            '"' => {
                let word = word.get_or_insert_default();
                while let Some(c) = chars.next().filter(|c| *c != '"') {
                    if c == '$' && chars.next_if_eq(&'(').is_some() {
                        read(chars, found, true);
                        word.push('1');
                    } else {
                        word.push(c);
                    }
                }
            }
            '$' | '<' if chars.next_if_eq(&'(').is_some() => {
                read(chars, found, true);
                word.get_or_insert_default().push('1');
            }
            '<' | '>' => {
                // Neither the descriptor in `2>` nor the redirection target is an argument.
                word = word.filter(|word| word.parse::<u8>().is_err());
                words.extend(word.take());
                let signs = 1 + std::iter::from_fn(|| chars.next_if(|next| "<>&".contains(*next))).count();
                is_redirected = true;
                if c == '<' && signs == 2 {
                    heredoc = Some(chars.by_ref().take_while(|c| *c != '\n').filter(|c| *c != '\'').collect());
                    is_redirected = false;
                }
            }
            ' ' | '\n' | ';' | '|' | '&' => {
                let ended = word.take();
                if !(ended.is_some() && std::mem::take(&mut is_redirected)) {
                    words.extend(ended);
                }
                if c != ' ' {
                    found.push(std::mem::take(&mut words));
                }
            }
            c => word.get_or_insert_default().push(c),
        }
        if let Some(end) = heredoc.take() {
            found.push(std::mem::take(&mut words));
            while chars.peek().is_some() && chars.by_ref().take_while(|c| *c != '\n').collect::<String>() != end {}
        }
    }
    words.extend(word.filter(|_| !is_redirected));
    found.push(words);
}

#[test]
fn finds_commands_in_pipelines_substitutions_and_loops() {
    let script = "# kelson x\nA=$(etcdctl lease grant 60 | cut -d' ' -f2)\nbin/kelson --name a \\\n  --b \"c d\" 2> a.log &\n\
                  etcdctl txn <<'END'\nkelson no\nEND\nuntil etcdutl x; do kelson … y > z; done";
    let expected: [&[&str]; 5] =
        [&["ctl", "lease", "grant", "60"], &["--name", "a", "--b", "c d"], &["ctl", "txn"], &["utl", "x"], &["y"]];
    assert_eq!(kelson_commands(script), expected);
}
