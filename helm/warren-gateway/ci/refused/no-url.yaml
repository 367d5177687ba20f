# refused: publicUrl is required
replicas: 1
