// Generates `sort.sh`, which sorts photos that are on the node's disk.

import { assignFolders } from "./layout.js";

/** The script's functions. Each `put` line that follows them sorts one photo. */
const PRELUDE = `#!/bin/sh
# Copies photos into one folder per label. If labels have changed, it moves the copies.
# Copies that were edited, moved or removed are left alone. No file is deleted or replaced.

# Maps each copy to its original. \`dlc classify --sort-into\` uses it too.
record=sorted/.dlc-sorted.csv

begin() { # FILE
  [ -e "$1" ] || cd ..
  [ -e "$1" ] || { echo "Run this in the folder that has the photographs." >&2; exit 1; }
  mkdir -p sorted || exit 1
  # An empty folder is filled again, so its old record must go.
  [ -n "$(ls sorted)" ] || rm -f "$record"
  touch "$record" || exit 1
}

# Whether the name $new belongs to a photo other than $1.
is_taken() {
  [ "$new" != "$old" ] || return 1
  [ -n "$old" ] || ! cmp -s "$1" "sorted/$new.\${1##*.}" || return 1
  for other in "sorted/$new".*; do [ ! -e "$other" ] || return 0; done
  return 1
}

put() { # LABEL FILE… (the files of one photo, such as IMG.NEF and IMG.JPG)
  label=$1 old=
  shift
  for file; do
    copy=$(grep -F "\\",\\"$file\\"" "$record" | tail -n 1)
    copy=\${copy#\\"} copy=\${copy%%"\\",\\"$file\\""*}
    [ -z "$copy" ] || cmp -s "$file" "sorted/$copy" || return
    [ -z "$copy" ] || old=\${copy%.*}
  done
  name=\${1%.*} number=1
  new=$label/\${name##*/}
  while is_taken "$1"; do
    number=$((number + 1))
    new=$label/\${name##*/}-$number
  done
  mkdir -p "sorted/$label"
  if [ -n "$old" ] && [ "$old" != "$new" ]; then
    for file in "sorted/$old".*; do mv "$file" "sorted/$new\${file#"sorted/$old"}"; done
    rmdir "sorted/\${old%/*}" 2> /dev/null
  fi
  for file in "$@" "$name.xmp" "$name.AAE" "$1.xmp" \${2:+"$2.xmp"}; do
    copy=$new\${file#"$name"}
    [ -e "$file" ] || continue
    if [ ! -e "sorted/$copy" ]; then
      part=$(mktemp sorted/.part.XXXXXXXXXX) || exit 1
      cp -p "$file" "$part" && mv "$part" "sorted/$copy" || { rm -f "$part"; exit 1; }
    fi
    printf '"%s","%s"\\n' "$copy" "$file" >> "$record"
  done
}
`;

const quote = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** Returns a POSIX shell script that copies `photos` into one folder per label. */
export function sortScript(photos) {
  const calls = assignFolders(photos).map(({ folder, members }) => {
    // A leading dash would be parsed as an option.
    const paths = members.map((photo) => photo.path.replace(/^-/, "./-"));
    return [folder, ...paths].map(quote);
  });
  const firstPath = calls[0][1];
  return [
    PRELUDE,
    `begin ${firstPath}`,
    ...calls.map((args) => `put ${args.join(" ")}`),
    'echo "The photographs are in $PWD/sorted"\n',
  ].join("\n");
}
