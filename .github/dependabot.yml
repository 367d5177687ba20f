version: 2
updates:
  - package-ecosystem: cargo
    directories: [/, /proto/generate]
    schedule:
      interval: weekly
    groups:
      compatible:
        update-types: [minor, patch]
    ignore:
      # Later versions add 18 dependencies. See CONTRIBUTING.md.
      - dependency-name: idna_adapter
      # Its types are stored in the Raft log, so update it by hand and run the upgrade tests.
      - dependency-name: openraft

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
