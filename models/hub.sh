# shellcheck shell=bash
# Downloads from the Hugging Face hub, or from the mirror in HF_ENDPOINT. Source this file after
# common.sh, and call `lock_hub_cache` before downloading.

lock_hub_cache() {
    CACHE=$(cache_dir)
    take_lock "$CACHE/models.lock"
}

# hub_download REPOSITORY FILE SHA256 DIRECTORY
# Prints a notice and returns 1 if the file is unavailable. Timeouts are short, because the machine
# may be offline. An interrupted download stays in the cache, and the next call resumes it.
hub_download() {
    local url=${HF_ENDPOINT:-https://huggingface.co}/$1/resolve/main/$2
    local part=$CACHE/$3.part
    local options=(--fail --location --connect-timeout 10 --speed-limit 1 --speed-time 60)
    local progress=--silent
    [ ! -t 2 ] || progress=--progress-bar
    if ! command -v curl >/dev/null; then
        say "curl is not installed"
        return 1
    fi
    if ! curl "${options[@]}" --silent --head --output /dev/null "$url"; then
        say "$url is unreachable"
        return 1
    fi
    if [ "$(digest_of "$part" 2>/dev/null)" != "$3" ] &&
        ! curl "${options[@]}" $progress --continue-at - --output "$part" "$url"; then
        say "the download of $url was interrupted: the next run resumes it"
        return 1
    fi
    if [ "$(digest_of "$part")" != "$3" ]; then
        rm "$part"
        say "$url does not have the expected SHA-256 digest $3"
        return 1
    fi
    mv "$part" "$4/$2"
}
