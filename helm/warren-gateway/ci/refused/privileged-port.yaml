# refused: cannot listen on port 22
publicUrl: https://gateway.example.com
apply: {document: {groups: {a: {resources: {ssh: {listen: 22}}}}}}
