name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  tests:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # the history chooses the files whose types are checked
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.13
            3.14
            3.15
      - run: .ci/run

  manual:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install -e ".[test]" -c .ci/pinned.txt
      - run: python -m pytest -n 2 --every-case tests/test_guides.py tests/test_readme.py tests/test_manual_commands.py

  site:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install -e ".[docs]"
      - run: python docs/site.py --out site
      - uses: actions/upload-artifact@v5
        with:
          name: site
          path: site
