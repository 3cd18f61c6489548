version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: monthly
    groups:
      # Incompatible updates get a pull request each, so that one of them cannot hold up the rest.
      crates:
        update-types: [minor, patch]
        # kvd relies on the internals of these crates, so each update needs a review of its own.
        exclude-patterns: ["openraft*", sled, tokio]
    ignore:
      # With version 3.7 of the crate, small members are killed for memory in `make growth`.
      - dependency-name: mimalloc
        versions: [">= 3, < 4"]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
