"""Prompts a server for each image with Daft's `prompt`.

Usage: prompt_with_daft.py URL DIRECTORY OUTPUT_DIRECTORY
"""

import sys
from pathlib import Path

import daft
from daft.ai.openai.provider import OpenAIProvider
from daft.functions import prompt

if __name__ == "__main__":
    url, directory, output = sys.argv[1:4]
    files = daft.from_pydict({"file": sorted(map(str, Path(directory).resolve().iterdir()))})
    text = prompt(
        [files["file"].download(), daft.lit("Which?")],
        # By default, Daft ends the job after two retries, or at the first bad image.
        provider=OpenAIProvider(base_url=url, api_key="none", max_retries=100),
        on_error="log",
        model="vlm",
        use_chat_completions=True,
        concurrency=64,
    )
    files.select("file", text.alias("text")).write_parquet(output, write_mode="overwrite")
